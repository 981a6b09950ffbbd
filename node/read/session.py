"""One Read under way: its partitions in turn, each from this node's replica or, where there is
none, from another node.

    begin: where? ----> placed: a LocalSource, or part of a RelaySource <---- pause
           |                        |                       |                   ^
           +--> refused             +--> ended              +-------------------+
                                                      replica or stream gone

Sources that may have something wait in `_ready` for their turn; a turn is bounded, and nothing is
read before the stream has taken what came before it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence

from cluster import features
from cluster.interfaces import CorruptEntry, CorruptRow, StorageError
from cluster.tasks import TaskGroup
from node.metadata.partition_router import PartitionRouter
from node.metadata.service import growth_messages
from node.metadata.topics.model import Topic
from node.observability.counters import NodeCounters
from node.read.budget import BudgetShare, ReadBudget
from node.read.growth import HeldCursors
from node.read.local import Cursor, LocalSource, cut_delivery
from node.read.offsets import Offsets
from node.read.relay import RelaySource, relay_request
from node.read.request import Taken
from node.records.sparse import delivered_offsets
from node.replica.local import LocalReplica
from node.rpc.call import HOLD_S, Deadline
from node.rpc.errors import RequestRefused, refused_of
from node.rpc.peer_channel import NodeChannels
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb

HEARTBEAT_S, _REVIEW_S = 15.0, 1.0
# So long nothing is sent while a start may be above the end: then the call can still be refused.
_REFUSE_S = 1.0
# A replica that has nothing new for so long is left if it has no leader, or less than is known to
# exist, or a disk without room.
_BEHIND_S_MAX = 5.0
_BEGINNING_MAX = 64  # partitions whose leaders are asked at a time

Source = LocalSource | RelaySource


class ReadSession:
    """`is_forwarded`: another node reads this for its client; what has no replica here is answered
    with NOT_LEADER, offsets are known to be good. `drop`: ends it, see BudgetShare. `responses`
    once."""

    def __init__(
        self,
        *,
        router: PartitionRouter,
        offsets: Offsets,
        channels: NodeChannels,
        draining: asyncio.Event,
        counters: NodeCounters,
        wall_ms: Callable[[], int],
        topic: Topic,
        request: pb.ReadRequest,
        taken: Taken,
        is_forwarded: bool,
        budget: ReadBudget,
        drop: Callable[[], object],
    ) -> None:
        self._router = router
        self._offsets = offsets
        self._channels = channels
        self._draining = draining
        self._counters = counters
        self._wall_ms = wall_ms
        self._topic = topic
        self._request = request
        self._taken = taken
        self._is_forwarded = is_forwarded
        self._share = BudgetShare(budget, wake=self._wake_up, drop=drop)
        self._turn_bytes = 0  # of batches
        self._cursors: dict[int, Cursor] = {}  # by partition
        self._unplaced: list[Cursor] = []
        self._held = None if request.partitions else HeldCursors(self._cursors)
        self._announcement: wire.ReadResponse | None = None  # of added partitions
        self._local: dict[int, LocalSource] = {}  # by partition
        self._ready: dict[Source, None] = {}
        self._news: dict[int, wire.ReadResponse] = {}  # to be sent before all else, by partition
        self._records_left = request.max_records or None
        self._bytes_left = request.max_bytes or None
        self._has_sent = self._is_full = False
        # Partitions whose start may be above the end, until their leaders have answered.
        self._unchecked: dict[int, None] = {}
        self._has_begun = False
        self._woken: asyncio.Future[None] | None = None
        self._failure: BaseException | None = None
        self._room_to_begin = asyncio.Semaphore(_BEGINNING_MAX)
        self._tasks = TaskGroup("read", on_failure=self._failed)

    async def responses(
        self, wanted: Sequence[pb.ReadPartition]
    ) -> AsyncGenerator[wire.ReadResponse, None]:
        loop = asyncio.get_running_loop()
        if self._held is not None and not self._request.follow:
            wanted = await self._with_added(wanted)
        self._tasks.start(self._follow_draining(), name="draining")
        router, topic = self._router, self._topic
        for partition in sorted(wanted, key=lambda at: router.lacks_leader(topic, at.partition)):
            self._begin(partition)
        if self._request.follow and (self._held is not None or self._request.partition_epoch):
            self._tasks.start(self._follow_growth(), name="growth")
        speak_at, review_at = loop.time() + HEARTBEAT_S, loop.time() + _REVIEW_S
        refuse_until = loop.time() + _REFUSE_S
        try:
            while self._unchecked and self._failure is None and loop.time() < refuse_until:
                await self._wake(refuse_until)
            self._has_begun = True
            while not self._is_full:
                if self._failure is not None:
                    raise self._failure
                if self._draining.is_set():
                    yield wire.ReadResponse(go_away=wire.GoAway(grace_ms=0))
                    raise RequestRefused("NODE_DRAINING", "the node is shutting down")
                if loop.time() >= review_at:
                    review_at = loop.time() + _REVIEW_S
                    self._review()
                self._place()
                if (turn := self._turn()) is not None:
                    while turn:
                        yield turn.popleft()  # what was taken is kept nowhere
                        speak_at = loop.time() + HEARTBEAT_S
                        self._share.went_on()
                    self._share.release()
                    await asyncio.sleep(0)
                elif all(cursor.has_ended for cursor in self._cursors.values()):
                    return
                elif loop.time() < speak_at:
                    await self._wake(min(speak_at, review_at))
                else:
                    speak_at = loop.time() + HEARTBEAT_S
                    yield wire.ReadResponse(heartbeat=wire.Heartbeat(sent_at_ms=self._wall_ms()))
        finally:
            self._share.close()
            for local in self._local.values():
                local.close()
            await self._tasks.cancel_and_wait()

    # --- beginning -------------------------------------------------------------------------------

    def _begin(self, wanted: pb.ReadPartition) -> None:
        """Where only the leader knows where to begin or to end, it is asked in the background."""
        cursor = Cursor(wanted.partition, self._topic.group_ids[wanted.partition])
        self._cursors[cursor.partition] = cursor
        if wanted.HasField("until_offset"):
            cursor.until = wanted.until_offset
        start = wanted.start.WhichOneof("at")
        if start == "offset":
            cursor.next_offset = cursor.known_end = wanted.start.offset
            if not self._is_forwarded and not self._is_within(cursor):
                self._unchecked[cursor.partition] = None
        if not self._is_forwarded and (
            not self._request.follow
            or start in ("latest", "time_ms")
            or cursor.partition in self._unchecked
        ):
            self._tasks.start(self._ask_where(cursor, wanted), name=f"begin {cursor.partition}")
        else:
            self._unplaced.append(cursor)

    async def _with_added(self, wanted: Sequence[pb.ReadPartition]) -> list[pb.ReadPartition]:
        """A node with an old catalog would end the Read without the added partitions."""
        self._topic = await self._router.latest(self._topic)
        added = range(len(wanted), self._topic.partitions)
        return [*wanted, *(pb.ReadPartition(partition=n, start=wanted[0].start) for n in added)]

    async def _follow_growth(self) -> None:
        self._announce_growth()
        async for topic, added in self._router.growths(self._topic):
            self._topic = topic
            self._announce_growth()
            for partition in added if self._held is not None else ():
                self._begin(pb.ReadPartition(partition=partition))
            self._wake_up()

    def _announce_growth(self) -> None:
        epoch = self._topic.partition_epoch
        if 0 < self._request.partition_epoch < epoch:
            added = pb.PartitionsAdded(partition_epoch=epoch, growths=growth_messages(self._topic))
            self._announcement = wire.ReadResponse(partitions_added=added)
            self._wake_up()

    def _is_within(self, cursor: Cursor) -> bool:
        """Its start is known here to be no offset beyond the end: 0, or one that was applied."""
        if not cursor.next_offset:
            return True
        local = self._router.local(cursor.group_id)
        return local is not None and local.store.machine.next_offset >= cursor.next_offset

    async def _ask_where(self, cursor: Cursor, wanted: pb.ReadPartition) -> None:
        queries = [
            admin.OffsetQuery(partition=wanted.partition, start=wanted.start),
            admin.OffsetQuery(partition=wanted.partition),
        ]
        results = await self._until_answered(cursor, queries)
        self._unchecked.pop(cursor.partition, None)
        self._wake_up()
        if results is None:
            return
        first, latest = results
        if first.HasField("error"):
            self._beyond(cursor, RequestRefused.from_error(first.error))
            return
        cursor.next_offset = cursor.known_end = first.offset
        if not self._request.follow:
            end = latest.offset
            cursor.until = end if cursor.until is None else min(cursor.until, end)
            cursor.known_end = max(cursor.known_end, cursor.until)
        self._unplaced.append(cursor)
        self._wake_up()

    def _beyond(self, cursor: Cursor, refused: RequestRefused) -> None:
        """The start is above the end: the call is refused, unless it has begun to answer."""
        if self._has_begun:
            self._end(cursor, refused)
            return
        field = "start.offset"
        for number, wanted in enumerate(self._request.partitions):
            if wanted.partition == cursor.partition and wanted.HasField("start"):
                field = f"partitions[{number}].start.offset"
        refused.error.field_violations.add(field=field, description=refused.error.message)
        self._failure = refused
        self._wake_up()

    async def _until_answered(
        self, cursor: Cursor, queries: Sequence[admin.OffsetQuery]
    ) -> list[admin.OffsetResult] | None:
        """None if the partition has ended instead. While nobody leads, that is told, and asked
        again."""
        while not cursor.has_ended:
            try:
                async with self._room_to_begin:
                    results = await self._offsets.of_partition(
                        cursor.group_id, queries, self._request.by, Deadline(HOLD_S)
                    )
            except RequestRefused as refused:
                if not refused.error.retriable:
                    self._end(cursor, refused)
                    return None
                self._failed_once(cursor)
                await asyncio.sleep(cursor.pause_s)
            else:
                self._is_well(cursor)
                return None if cursor.has_ended else results
        return None

    # --- where each partition is read ------------------------------------------------------------

    def _place(self) -> None:
        """Give every cursor that has none a source."""
        if self._held is not None:
            self._unplaced += self._held.release()
        if not self._unplaced:
            return
        cursors, self._unplaced = self._unplaced, []
        elsewhere: dict[int, list[Cursor]] = {}
        for cursor in cursors:
            if cursor.has_ended or (self._held and self._held.hold(self._topic, cursor)):
                continue
            local = self._serving_replica(cursor)
            if local is not None:
                self._read_here(cursor, local)
            elif self._is_forwarded:
                self._end(
                    cursor,
                    RequestRefused("NOT_LEADER", f"no replica on node {self._router.node_id}"),
                )
            else:
                node_id = self._router.other_node(cursor.group_id, cursor.failures)
                elsewhere.setdefault(node_id, []).append(cursor)
        for node_id, of_node in elsewhere.items():
            if node_id:
                self._read_there(node_id, of_node)
            else:
                self._give_back(of_node)

    def _serving_replica(self, cursor: Cursor) -> LocalReplica | None:
        """The replica here if it is a voter and keeps up, as far as can be told."""
        local = self._router.local(cursor.group_id)
        if local is None or local.group.failure is not None:
            return None
        if not local.group.configuration.is_voter(local.group.replica_id):
            return None
        next_offset = local.store.machine.next_offset
        if next_offset > cursor.next_offset or (
            next_offset >= cursor.known_end and self._router.keeps_up(local)
        ):
            cursor.behind_since = None
            return local
        now = asyncio.get_running_loop().time()
        if cursor.behind_since is None:
            cursor.behind_since = now
        return local if now - cursor.behind_since < _BEHIND_S_MAX else None

    def _read_here(self, cursor: Cursor, local: LocalReplica) -> None:
        source = LocalSource(
            cursor,
            local,
            topic_id=self._topic.topic_id,
            taken=self._taken,
            ready=self._is_ready,
        )
        self._local[cursor.partition] = source
        self._is_ready(source)
        self._is_well(cursor)

    def _read_there(self, node_id: int, cursors: Sequence[Cursor]) -> None:
        request = relay_request(self._request, self._topic, cursors)
        self._counters.forwarded_requests += 1
        source = RelaySource(
            cursors,
            share=self._share,
            ready=self._is_ready,
            heard=self._is_well,
            give_back=self._give_back,
        )
        channel = self._channels(node_id)
        self._tasks.start(source.run(channel, request), name=f"relay from node {node_id}")

    def _give_back(self, cursors: list[Cursor]) -> None:
        for cursor in cursors:
            if not cursor.has_ended:
                self._failed_once(cursor)
                self._tasks.start(self._place_again(cursor), name=f"pause {cursor.partition}")

    async def _place_again(self, cursor: Cursor) -> None:
        await asyncio.sleep(cursor.pause_s)
        self._unplaced.append(cursor)
        self._wake_up()

    def _review(self) -> None:
        """Once a second: do the replicas here still serve, is the topic still there?"""
        router = self._router
        if router.catalog.topic(self._topic.number) is None:
            gone = RequestRefused("TOPIC_NOT_FOUND", f"topic {self._topic.name} was deleted")
            if router.catalog.topic_by_name(self._topic.name) is not None:
                gone = RequestRefused(
                    "TOPIC_REPLACED", f"topic {self._topic.name} was deleted and created again"
                )
            for cursor in self._cursors.values():
                if not cursor.has_ended:
                    self._end(cursor, gone)
            return
        for source in list(self._local.values()):
            if self._serving_replica(source.cursor) is not source.local:
                self._close(source)
                self._unplaced.append(source.cursor)

    def _close(self, source: LocalSource) -> None:
        del self._local[source.cursor.partition]
        self._ready.pop(source, None)
        source.close()

    # --- turns -----------------------------------------------------------------------------------

    def _turn(self) -> deque[wire.ReadResponse] | None:
        """What is sent next: trouble, else something of a source. None: nothing may be now."""
        if self._announcement is not None:
            announcement, self._announcement = self._announcement, None
            return deque([announcement])
        if self._news:
            news, self._news = self._news, {}
            return deque(news.values())
        source = self._next_source()
        if source is None:
            return None
        del self._ready[source]
        self._turn_bytes = 0
        responses = deque(self._taken_from(source))
        self._share.hold(self._turn_bytes)
        return responses

    def _next_source(self) -> Source | None:
        """The one that waited longest, if there is room for what it gives. What relays give is here
        already, and counts."""
        if not self._ready:
            self._share.leave()
            return None
        first = next(iter(self._ready))
        if isinstance(first, RelaySource) or self._share.has_room():
            return first
        return next((source for source in self._ready if isinstance(source, RelaySource)), None)

    def _taken_from(self, source: Source) -> list[wire.ReadResponse]:
        try:
            taken = self._take_for_relay(source) if self._is_forwarded else source.take()
        except (CorruptEntry, CorruptRow) as error:
            assert isinstance(source, LocalSource), f"{source} reads no storage"
            self._corrupt(source, error)
            return []
        if source.has_more:
            self._ready[source] = None  # behind all others
        return [sent for response in taken for sent in self._send(response)]

    def _take_for_relay(self, source: Source) -> list[wire.ReadResponse]:
        """Reports a gap at the end by a delivery without a batch, which only nodes understand.
        Their readers may be waiting for the partition to pass the boundary of a growth."""
        assert isinstance(source, LocalSource), "a forwarded Read is not forwarded again"
        cursor, before = source.cursor, source.cursor.next_offset
        taken = source.take()
        at = cursor.next_offset
        if at == before or (taken and taken[-1].delivery.next_offset in (0, at)):
            return taken
        if self._router.catalog.counters.machine_version < features.GROWTH:
            return taken
        gap = wire.Delivery(partition=cursor.partition, base_offset=at, next_offset=at)
        return [*taken, wire.ReadResponse(delivery=gap)]

    def _send(self, response: wire.ReadResponse) -> list[wire.ReadResponse]:
        """The response as far as the limits allow it, counted."""
        if self._is_full:
            return []
        event = response.WhichOneof("event")
        if event == "delivery":
            return self._send_delivery(response)
        assert event is not None, "a source gave nothing"
        told = getattr(response, event)
        cursor = self._cursors[told.partition]
        if cursor.has_ended:
            return []
        if event == "end_of_partition":
            self._ended(cursor)
        elif event == "record_skipped":
            cursor.next_offset = max(cursor.next_offset, told.next_offset)
        return [response]

    def _send_delivery(self, response: wire.ReadResponse) -> list[wire.ReadResponse]:
        delivery = response.delivery
        cursor = self._cursors[delivery.partition]
        if cursor.has_ended:
            return []
        if delivery.base_offset == delivery.next_offset:  # see _take_for_relay
            cursor.next_offset = max(cursor.next_offset, delivery.next_offset)
            return [response] if self._is_forwarded else []
        base_offset, size = delivery.base_offset, len(delivery.batch)
        if self._records_left is not None:
            offsets = delivered_offsets(delivery)
            if (count := len(offsets)) > self._records_left:
                end = offsets[self._records_left]
                cut = cut_delivery(delivery, first=base_offset, end=end, taken=self._taken)
                return [sent for piece in cut for sent in self._send(piece)]
            self._records_left -= count
            self._is_full = self._records_left == 0
        if self._bytes_left is not None:
            if size > self._bytes_left and self._has_sent:
                self._is_full = True
                return []
            self._bytes_left -= size
            self._is_full |= self._bytes_left <= 0
        self._has_sent = True
        self._turn_bytes += size
        cursor.next_offset = max(cursor.next_offset, delivery.next_offset)
        return [response]

    # --- how a partition fares -------------------------------------------------------------------

    def _end(self, cursor: Cursor, refused: RequestRefused) -> None:
        """Nothing more comes of the partition, and why."""
        if cursor.has_ended:
            return
        end = wire.EndOfPartition(
            partition=cursor.partition, next_offset=cursor.next_offset, error=refused.error
        )
        self._news[cursor.partition] = wire.ReadResponse(end_of_partition=end)
        self._ended(cursor)
        self._wake_up()

    def _ended(self, cursor: Cursor) -> None:
        cursor.has_ended = True
        source = self._local.get(cursor.partition)
        if source is not None:
            self._close(source)

    def _corrupt(self, source: LocalSource, error: StorageError) -> None:
        """What is stored here of the record at the cursor is damaged."""
        self._close(source)
        self._tasks.start(self._repair(source, error), name=f"repair {source.cursor.partition}")

    async def _repair(self, source: LocalSource, error: StorageError) -> None:
        cursor, group = source.cursor, source.local.group
        if await self._router.repair(source.local, error) or group.failure is not None:
            self._unplaced.append(cursor)
            self._wake_up()
        else:
            self._end(cursor, refused_of(error))

    def _failed_once(self, cursor: Cursor) -> None:
        """Nobody can be asked for it. Passes unnoticed unless it lasts."""
        now = asyncio.get_running_loop().time()
        cursor.failures += 1
        if cursor.failing_since is None:
            cursor.failing_since = now
        elif now - cursor.failing_since >= HOLD_S and not cursor.is_trouble_told:
            cursor.is_trouble_told = True
            self._tell(
                cursor, RequestRefused("NO_LEADER", "no replica of the partition can be read")
            )

    def _is_well(self, cursor: Cursor) -> None:
        cursor.failures, cursor.failing_since = 0, None
        if cursor.is_trouble_told:
            cursor.is_trouble_told = False
            self._tell(cursor, None)

    def _tell(self, cursor: Cursor, trouble: RequestRefused | None) -> None:
        """None: all is well again."""
        if cursor.has_ended:
            return
        status = wire.PartitionStatus(
            partition=cursor.partition, error=None if trouble is None else trouble.error
        )
        self._news[cursor.partition] = wire.ReadResponse(status=status)
        self._wake_up()

    # --- waking up -------------------------------------------------------------------------------

    def _is_ready(self, source: Source) -> None:
        if source not in self._ready:
            self._ready[source] = None
            self._wake_up()

    def _wake_up(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def _wake(self, latest: float) -> None:
        """Returns when something is to be done, at `latest` in any case."""
        self._woken = asyncio.get_running_loop().create_future()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(latest):
                await self._woken

    async def _follow_draining(self) -> None:
        await self._draining.wait()
        self._wake_up()

    def _failed(self, _name: str, error: BaseException) -> None:
        self._failure = error
        self._wake_up()
