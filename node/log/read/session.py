"""Serves one Read. Its partitions take turns, each read from this node's replica or another node.

    resolve the start ──► placed at a LocalSource or a RelaySource ◄── pause
           │                    │                   │                    ▲
           └─► refused          └─► ended           └────────────────────┘
                                                 the replica or stream is lost

Sources that may have responses wait in `_ready`. A turn is bounded, and the next one begins only
when the stream has accepted the responses of the last.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from cluster.interfaces import CorruptEntry, CorruptRow, StorageError
from cluster.tasks import TaskGroup
from node.base.background.timing import wait_at_most
from node.base.counters import NodeCounters
from node.base.records.sparse import offsets_and_size
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.rpc.peer_channel import NodeChannels
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.log.read.budget import BudgetShare, ReadBudget
from node.log.read.local import Cursor, LocalSource, check_cached, cut_delivery, local_voter
from node.log.read.offsets import Offsets
from node.log.read.relay import RelaySource, relay_request
from node.log.read.request import ReceiveLimits
from node.log.read.reviews import REVIEW_S, IdleReviews
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.service import growth_messages
from node.store.metadata.topics.model import Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.tiering.errors import NotCached
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb

HEARTBEAT_S = 15.0
# While a start may be beyond the end, nothing is sent for this long, so the call can still fail.
_REFUSE_S = 1.0
# A replica with nothing new for this long is abandoned if it has no leader, lacks records that are
# known to exist, or has a full disk.
_BEHIND_S_MAX = 5.0
_OFFSET_QUERIES_MAX = 64  # concurrent ones
# So many partitions read offloaded records at a time, each for at most this long. If all took
# turns, they would evict each other's blocks from the cache.
_FETCHING_MAX = 4
_FETCHING_S = 1.0

Source = LocalSource | RelaySource


@dataclass(frozen=True, slots=True)
class ReadContext:
    """Holds the services of a node that all its Reads use."""

    router: PartitionRouter
    offsets: Offsets
    channels: NodeChannels
    draining: asyncio.Event  # Once it is set, streams end with a GoAway.
    counters: NodeCounters
    wall_ms: Callable[[], int]  # for heartbeats
    reviews: IdleReviews = field(default_factory=IdleReviews)
    work: WorkBudget = field(default_factory=WorkBudget)  # for the turns of all Reads


class HeldCursors:
    """Holds the cursors of added partitions until the older ones have passed their boundaries."""

    def __init__(self, cursors: Mapping[int, Cursor]) -> None:
        self._cursors = cursors
        # The key is the number of partitions before the growth.
        self._held: dict[int, list[Cursor]] = {}
        self._unreached: dict[int, list[tuple[int, int]]] = {}  # partitions and their boundaries

    def hold(self, topic: Topic, cursor: Cursor) -> bool:
        """Returns whether the cursor has to wait. If so, `release` returns it later."""
        growth = topic.growth_of(cursor.partition)
        if growth is None:
            return False
        key = len(growth.boundary_offsets)
        if key not in self._unreached:
            self._unreached[key] = list(enumerate(growth.boundary_offsets))
        if self._is_reached(key):
            return False
        self._held.setdefault(key, []).append(cursor)
        return True

    def release(self) -> list[Cursor]:
        reached = [key for key in self._held if self._is_reached(key)]
        return [cursor for key in reached for cursor in self._held.pop(key)]

    def _is_reached(self, key: int) -> bool:
        unreached = self._unreached[key]
        while unreached:
            partition, boundary = unreached[-1]
            cursor = self._cursors[partition]
            if cursor.next_offset < boundary and not cursor.has_ended:
                return False
            unreached.pop()
        return True


class _Cursors:
    """Holds the cursors of a Read, each of which is its position in one partition."""

    def __init__(self) -> None:
        self.all: dict[int, Cursor] = {}  # by partition
        self.unplaced: list[Cursor] = []  # These need a source.
        self.local: dict[int, LocalSource] = {}  # the sources on this node, by partition


class _StartChecks:
    """Tracks the partitions whose start may be beyond the end, until their leaders answer."""

    def __init__(self) -> None:
        self.unchecked: dict[int, None] = {}
        self.query_slots = asyncio.Semaphore(_OFFSET_QUERIES_MAX)
        self.may_refuse = True  # No response has been sent, so the whole call can still fail.


class _RemoteFetches:
    """Limits how many cursors read from the remote store at a time."""

    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(_FETCHING_MAX)
        self.holders: dict[Cursor, asyncio.Event] = {}

    def free(self, cursor: Cursor) -> None:
        if (freed := self.holders.pop(cursor, None)) is not None:
            freed.set()


@dataclass(slots=True)
class _Allowance:
    """Tracks what remains of a Read's `max_records` and `max_bytes`. None means no limit."""

    records: int | None
    size: int | None
    has_sent: bool = False  # The first delivery may exceed `size`.
    is_spent: bool = False


class ReadSession:
    """Produces the responses of one Read. Call `responses` only once.

    If the Read `is_forwarded` by another node, its offsets are already validated, and partitions
    without a replica here end with NOT_LEADER. If it `reports_gaps`, an empty delivery follows
    when it passes offsets without a readable record. See BudgetShare for `drop`.
    """

    def __init__(
        self,
        node: ReadContext,
        *,
        topic: Topic,
        request: pb.ReadRequest,
        limits: ReceiveLimits,
        is_forwarded: bool,
        reports_gaps: bool,
        budget: ReadBudget,
        user: str,
        drop: Callable[[], object],
    ) -> None:
        self._node = node
        self._topic = topic
        self._request = request
        self._limits = limits
        self._is_forwarded = is_forwarded
        self._reports_gaps = reports_gaps
        self._woken = asyncio.Event()
        self._share = BudgetShare(budget, wake=self._woken.set, drop=drop, user=user)
        self._turn_bytes = 0  # of batches
        self._cursors = _Cursors()
        # Only a Read of the whole topic follows added partitions, and keeps their order.
        self._held = None if request.partitions else HeldCursors(self._cursors.all)
        self._announcement: wire.ReadResponse | None = None  # of added partitions
        self._ready: dict[Source, None] = {}
        self._notices: dict[int, wire.ReadResponse] = {}  # by partition; these are sent first
        self._allowance = _Allowance(request.max_records or None, request.max_bytes or None)
        self._starts = _StartChecks()
        self._failure: BaseException | None = None
        self._fetches = _RemoteFetches()
        self._tasks = TaskGroup("read", on_failure=self._failed)

    async def responses(
        self, wanted: Sequence[pb.ReadPartition], heartbeat_s: float
    ) -> AsyncGenerator[wire.ReadResponse]:
        loop = asyncio.get_running_loop()
        if self._held is not None and not self._request.follow:
            wanted = await self._with_added(wanted)
        self._tasks.start(self._follow_draining(), name="draining")
        router = self._node.router
        work = self._node.work
        topic = self._topic
        for partition in sorted(wanted, key=lambda at: router.lacks_leader(topic, at.partition)):
            self._begin(partition)
        if self._request.follow and (self._held is not None or self._request.partition_epoch):
            self._tasks.start(self._follow_growth(), name="growth")
        heartbeat_at = loop.time() + heartbeat_s
        review_at = loop.time() + REVIEW_S
        refuse_until = loop.time() + _REFUSE_S
        try:
            while self._starts.unchecked and self._failure is None and loop.time() < refuse_until:
                await self._wait(refuse_until)
            self._starts.may_refuse = False
            while not self._allowance.is_spent:
                if self._failure is not None:
                    raise self._failure
                if self._node.draining.is_set():
                    yield wire.ReadResponse(go_away=wire.GoAway(grace_ms=0))
                    raise RequestRefused("NODE_DRAINING", "the node is shutting down")
                if loop.time() >= review_at:
                    review_at = loop.time() + REVIEW_S
                    self._review()
                self._place()
                if self._ready and work.is_exhausted:
                    self._woken.clear()
                    turn = await work.run(self._deferred_turn())
                    if turn is None and self._woken.is_set():
                        continue  # Waiting would miss what has happened meanwhile.
                else:
                    turn = work.measure(self._turn)
                if turn is not None:
                    while turn:
                        yield turn.popleft()  # No reference to a sent response remains.
                        heartbeat_at = loop.time() + heartbeat_s
                        self._share.note_progress()
                    self._share.release()
                    await asyncio.sleep(0)
                elif all(cursor.has_ended for cursor in self._cursors.all.values()):
                    return
                elif loop.time() < heartbeat_at:
                    await self._wait_with_reviews(heartbeat_at)
                else:
                    heartbeat_at = loop.time() + heartbeat_s
                    heartbeat = wire.Heartbeat(sent_at_ms=self._node.wall_ms())
                    yield wire.ReadResponse(heartbeat=heartbeat)
        finally:
            self._share.close()
            for local in self._cursors.local.values():
                local.close()
            await self._tasks.cancel_and_wait()

    # --- start positions -------------------------------------------------------------------------

    def _begin(self, wanted: pb.ReadPartition) -> None:
        """Creates a cursor. Bounds that only the leader knows are resolved in the background."""
        cursor = Cursor(wanted.partition, self._topic.group_ids[wanted.partition])
        cursor.includes_uncommitted = self._request.include_uncommitted
        self._cursors.all[cursor.partition] = cursor
        if wanted.HasField("until_offset"):
            cursor.until = wanted.until_offset
        start = wanted.start.WhichOneof("at")
        if start == "offset":
            cursor.next_offset = cursor.known_end = wanted.start.offset
            if not self._is_forwarded and not self._is_start_applied(cursor):
                self._starts.unchecked[cursor.partition] = None
        is_start_known = not (
            start in ("latest", "time_ms") or cursor.partition in self._starts.unchecked
        )
        if self._is_forwarded or (is_start_known and self._request.follow):
            self._cursors.unplaced.append(cursor)
        else:
            self._tasks.start(self._resolve(cursor, wanted), name=f"begin {cursor.partition}")

    async def _with_added(self, wanted: Sequence[pb.ReadPartition]) -> list[pb.ReadPartition]:
        """Adds the partitions that this node's catalog did not have yet."""
        self._topic = await self._node.router.with_all_partitions(self._topic)
        added = range(len(wanted), self._topic.partitions)
        return [*wanted, *(pb.ReadPartition(partition=n, start=wanted[0].start) for n in added)]

    async def _follow_growth(self) -> None:
        self._announce_growth()
        async for topic, added in self._node.router.growths(self._topic):
            self._topic = topic
            self._announce_growth()
            for partition in added if self._held is not None else ():
                self._begin(pb.ReadPartition(partition=partition))
            self._woken.set()

    def _announce_growth(self) -> None:
        epoch = self._topic.partition_epoch
        if 0 < self._request.partition_epoch < epoch:
            added = pb.PartitionsAdded(partition_epoch=epoch, growths=growth_messages(self._topic))
            self._announcement = wire.ReadResponse(partitions_added=added)
            self._woken.set()

    def _is_start_applied(self, cursor: Cursor) -> bool:
        """Returns whether the start is 0 or applied here, and so not beyond the partition's end."""
        if not cursor.next_offset:
            return True
        local = self._node.router.local(cursor.group_id)
        return local is not None and local.store.machine.visible_end >= cursor.next_offset

    async def _resolve(self, cursor: Cursor, wanted: pb.ReadPartition) -> None:
        queries = [
            admin.OffsetQuery(
                partition=wanted.partition,
                start=start,
                include_uncommitted=cursor.includes_uncommitted,
            )
            for start in (wanted.start, None)
        ]
        results = await self._query_offsets(cursor, queries)
        self._starts.unchecked.pop(cursor.partition, None)
        self._woken.set()
        if results is None:
            return
        first, latest = results
        if first.HasField("error"):
            self._reject_start(cursor, RequestRefused.from_error(first.error))
            return
        cursor.known_end = first.offset
        # A gap at the start is reported only if the source passes it.
        if not (self._reports_gaps and wanted.start.HasField("offset")):
            cursor.next_offset = first.offset
        if not self._request.follow:
            end = latest.offset
            cursor.until = end if cursor.until is None else min(cursor.until, end)
            cursor.known_end = max(cursor.known_end, cursor.until)
        self._cursors.unplaced.append(cursor)

    def _reject_start(self, cursor: Cursor, refused: RequestRefused) -> None:
        """Refuses the call, or ends only the partition if responses have been sent."""
        if not self._starts.may_refuse:
            self._end(cursor, refused)
            return
        field = "start.offset"
        for number, wanted in enumerate(self._request.partitions):
            if wanted.partition == cursor.partition and wanted.HasField("start"):
                field = f"partitions[{number}].start.offset"
        refused.error.field_violations.add(field=field, description=refused.error.message)
        self._failure = refused

    async def _query_offsets(
        self, cursor: Cursor, queries: Sequence[admin.OffsetQuery]
    ) -> list[admin.OffsetResult] | None:
        """Retries until a leader answers. Returns None if the partition ends first."""
        while not cursor.has_ended:
            try:
                async with self._starts.query_slots:
                    results = await self._node.offsets.of_partition(
                        cursor.group_id, queries, self._request.by, Deadline(HOLD_S)
                    )
            except RequestRefused as refused:
                if not refused.error.retriable or refused.reason == "REMOTE_UNAVAILABLE":
                    self._end(cursor, refused)
                    return None
                self._note_failure(cursor)
                await asyncio.sleep(cursor.pause_s)
            else:
                self._note_success(cursor)
                return None if cursor.has_ended else results
        return None

    # --- placement -------------------------------------------------------------------------------

    def _place(self) -> None:
        """Assigns a source to every cursor that has none."""
        if self._held is not None:
            self._cursors.unplaced += self._held.release()
        if not self._cursors.unplaced:
            return
        cursors, self._cursors.unplaced = self._cursors.unplaced, []
        by_node: dict[int, list[Cursor]] = {}
        for cursor in cursors:
            if cursor.has_ended or (self._held and self._held.hold(self._topic, cursor)):
                continue
            if (local := self._serving_replica(cursor)) is not None:
                self._read_locally(cursor, local)
            elif self._is_forwarded:
                text = f"no replica on node {self._node.router.node_id}"
                self._end(cursor, RequestRefused("NOT_LEADER", text))
            else:
                node_id = self._node.router.other_node(cursor.group_id, cursor.failures)
                by_node.setdefault(node_id, []).append(cursor)
        for node_id, of_node in by_node.items():
            if node_id:
                self._read_remotely(node_id, of_node)
            else:
                self._retry_later(of_node)

    def _serving_replica(self, cursor: Cursor) -> LocalReplica | None:
        """Returns this node's replica if it is a voter and appears to keep up."""
        if (local := local_voter(self._node.router, cursor.group_id)) is None:
            return None
        machine = local.store.machine
        readable = machine.visible_end if cursor.includes_uncommitted else machine.stable_offset
        if readable > cursor.next_offset or (
            machine.visible_end >= cursor.known_end and self._node.router.keeps_up(local)
        ):
            cursor.behind_since = None
            return local
        now = asyncio.get_running_loop().time()
        if cursor.behind_since is None:
            cursor.behind_since = now
        return local if now - cursor.behind_since < _BEHIND_S_MAX else None

    def _read_locally(self, cursor: Cursor, local: LocalReplica) -> None:
        source = LocalSource(cursor, local, self._topic.topic_id, self._limits)
        source.listen(self._mark_ready)
        self._cursors.local[cursor.partition] = source
        self._mark_ready(source)
        self._note_success(cursor)

    def _read_remotely(self, node_id: int, cursors: Sequence[Cursor]) -> None:
        request = relay_request(self._request, self._topic, cursors)
        self._node.counters.forwarded_requests += 1
        source = RelaySource(
            cursors,
            share=self._share,
            ready=self._mark_ready,
            on_served=self._note_success,
            on_lost=self._retry_later,
        )
        channel = self._node.channels(node_id)
        self._tasks.start(source.run(channel, request), name=f"relay from node {node_id}")

    def _retry_later(self, cursors: list[Cursor]) -> None:
        for cursor in cursors:
            if not cursor.has_ended:
                self._note_failure(cursor)
                self._tasks.start(self._place_again(cursor), name=f"pause {cursor.partition}")

    async def _place_again(self, cursor: Cursor) -> None:
        await asyncio.sleep(cursor.pause_s)
        self._resume(cursor)

    def _review(self) -> None:
        """Checks that the topic still exists, and that the local replicas can still serve."""
        router = self._node.router
        topic = router.catalog.topic(self._topic.number)
        if topic is None or topic.name != self._topic.name:  # Rights belong to the name.
            gone = RequestRefused("TOPIC_NOT_FOUND", f"topic {self._topic.name} was deleted")
            if router.catalog.topic_by_name(self._topic.name) is not None:
                gone = RequestRefused(
                    "TOPIC_REPLACED", f"topic {self._topic.name} was deleted and created again"
                )
            for cursor in self._cursors.all.values():
                if not cursor.has_ended:
                    self._end(cursor, gone)
            return
        for source in list(self._cursors.local.values()):
            if self._serving_replica(source.cursor) is not source.local:
                self._close(source)
                self._cursors.unplaced.append(source.cursor)

    def _close(self, source: LocalSource) -> None:
        self._fetches.free(source.cursor)
        del self._cursors.local[source.cursor.partition]
        self._ready.pop(source, None)
        source.close()

    # --- turns -----------------------------------------------------------------------------------

    def _turn(self) -> deque[wire.ReadResponse] | None:
        """Returns the next responses, notices first, or None if nothing can be sent now."""
        if self._announcement is not None:
            announcement, self._announcement = self._announcement, None
            return deque([announcement])
        if self._notices:
            notices, self._notices = self._notices, {}
            return deque(notices.values())
        source = self._next_source()
        if source is None:
            return None
        del self._ready[source]
        self._turn_bytes = 0
        responses = deque(self._take_from(source))
        self._share.hold(self._turn_bytes)
        return responses

    def _deferred_turn(self) -> Steps[deque[wire.ReadResponse] | None]:
        """Takes the turn in a later iteration of the event loop."""
        yield
        return self._turn()

    def _next_source(self) -> Source | None:
        """Returns the source that has waited longest, if the budget has room. A relay needs none,
        because its responses are already counted."""
        if not self._ready:
            self._share.leave()
            return None
        first = next(iter(self._ready))
        if isinstance(first, RelaySource) or self._share.request_room():
            return first
        return next((source for source in self._ready if isinstance(source, RelaySource)), None)

    def _take_from(self, source: Source) -> list[wire.ReadResponse]:
        try:
            responses = (
                self._take_local(source) if isinstance(source, LocalSource) else source.take()
            )
        except (CorruptEntry, CorruptRow) as error:
            assert isinstance(source, LocalSource), f"{source} reads no storage"
            self._close(source)
            self._tasks.start(self._repair(source, error), name=f"repair {source.cursor.partition}")
            return []
        if self._fetches.holders and isinstance(source, LocalSource) and not source.is_offloaded:
            self._fetches.free(source.cursor)
        if source.has_more:
            self._ready[source] = None  # It moves behind the others.
        return [sent for response in responses for sent in self._send(response)]

    def _take_local(self, source: LocalSource) -> list[wire.ReadResponse]:
        first = source.cursor.next_offset
        if self._reports_gaps:
            responses = self._take_with_gap(source)
        else:
            allowance = self._allowance
            responses = source.take(records_max=allowance.records, bytes_max=allowance.size)
        records = source.cursor.next_offset - first
        self._node.router.load.delivered(source, records, has_backlog=source.has_more)
        return responses

    def _take_with_gap(self, source: LocalSource) -> list[wire.ReadResponse]:
        """Takes the responses, and reports removed records at their end by an empty delivery. The
        reader of another node may be waiting to pass the boundary of a growth."""
        cursor = source.cursor
        before = source.cursor.next_offset
        responses = source.take()
        at = cursor.next_offset
        if at == before or (responses and responses[-1].delivery.next_offset in (0, at)):
            return responses
        gap = wire.Delivery(partition=cursor.partition, base_offset=at, next_offset=at)
        return [*responses, wire.ReadResponse(delivery=gap)]

    def _send(self, response: wire.ReadResponse) -> list[wire.ReadResponse]:
        """Returns as much of the response as the Read's limits allow, and counts it."""
        if self._allowance.is_spent:
            return []
        event = response.WhichOneof("event")
        if event == "delivery":
            return self._send_delivery(response)
        assert event is not None, "a source gave nothing"
        notice = getattr(response, event)
        cursor = self._cursors.all[notice.partition]
        if cursor.has_ended:
            return []
        if event == "end_of_partition":
            self._mark_ended(cursor)
        elif event == "record_skipped":
            cursor.next_offset = max(cursor.next_offset, notice.next_offset)
        return [response]

    def _send_delivery(self, response: wire.ReadResponse) -> list[wire.ReadResponse]:
        delivery = response.delivery
        cursor = self._cursors.all[delivery.partition]
        if cursor.has_ended:
            return []
        if delivery.base_offset == delivery.next_offset:  # see _take_with_gap
            cursor.next_offset = max(cursor.next_offset, delivery.next_offset)
            return [response] if self._reports_gaps else []
        base_offset = delivery.base_offset
        size = len(delivery.batch)
        if self._allowance.records is not None:
            offsets, _ = offsets_and_size(delivery)
            count = len(offsets)
            if count > self._allowance.records:
                end = offsets[self._allowance.records]
                cut = cut_delivery(delivery, first=base_offset, end=end, limits=self._limits)
                return [sent for piece in cut for sent in self._send(piece)]
            self._allowance.records -= count
            self._allowance.is_spent = self._allowance.records == 0
        if self._allowance.size is not None:
            if size > self._allowance.size and self._allowance.has_sent:
                self._allowance.is_spent = True
                return []
            self._allowance.size -= size
            self._allowance.is_spent |= self._allowance.size <= 0
        self._allowance.has_sent = True
        self._turn_bytes += size
        cursor.next_offset = max(cursor.next_offset, delivery.next_offset)
        return [response]

    # --- errors ----------------------------------------------------------------------------------

    def _end(self, cursor: Cursor, refused: RequestRefused) -> None:
        """Ends a partition with an error."""
        if cursor.has_ended:
            return
        end = wire.EndOfPartition(
            partition=cursor.partition, next_offset=cursor.next_offset, error=refused.error
        )
        self._notices[cursor.partition] = wire.ReadResponse(end_of_partition=end)
        self._mark_ended(cursor)
        self._woken.set()

    def _mark_ended(self, cursor: Cursor) -> None:
        cursor.has_ended = True
        if (source := self._cursors.local.get(cursor.partition)) is not None:
            self._close(source)

    async def _repair(self, source: LocalSource, error: StorageError) -> None:
        """Fetches an offloaded batch or repairs a damaged one, then resumes or ends the cursor."""
        cursor = source.cursor
        group = source.local.group
        if isinstance(error, NotCached):
            try:
                return await self._fetch(source)
            except (CorruptEntry, CorruptRow) as failure:
                error = failure
        is_readable = not isinstance(error, NotCached) and await self._node.router.repair(
            source.local, error
        )
        if is_readable or group.failure is not None:
            self._resume(cursor)
        else:
            self._end(cursor, refused_of(error))

    async def _fetch(self, source: LocalSource) -> None:
        """Keeps the next batch readable until the cursor misses again, or its time is up."""
        cursor = source.cursor
        fetcher = Fetcher()
        async with self._fetches.slots:
            await fetcher.read(check_cached, source.local, cursor.next_offset)
            freed = self._fetches.holders[cursor] = asyncio.Event()
            self._resume(cursor)
            await wait_at_most(_FETCHING_S, freed.wait())

    def _resume(self, cursor: Cursor) -> None:
        self._cursors.unplaced.append(cursor)
        self._woken.set()

    def _note_failure(self, cursor: Cursor) -> None:
        """Counts a failure to reach any replica. The client is notified only if it persists."""
        now = asyncio.get_running_loop().time()
        cursor.failures += 1
        if cursor.failing_since is None:
            cursor.failing_since = now
        elif now - cursor.failing_since >= HOLD_S and not cursor.is_error_reported:
            cursor.is_error_reported = True
            text = "no replica of the partition can be read"
            self._send_status(cursor, RequestRefused("NO_LEADER", text))

    def _note_success(self, cursor: Cursor) -> None:
        cursor.failures = 0
        cursor.failing_since = None
        if cursor.is_error_reported:
            cursor.is_error_reported = False
            self._send_status(cursor, None)

    def _send_status(self, cursor: Cursor, refused: RequestRefused | None) -> None:
        """Sends the status of a partition. None means that it has recovered."""
        if cursor.has_ended:
            return
        status = wire.PartitionStatus(
            partition=cursor.partition, error=None if refused is None else refused.error
        )
        self._notices[cursor.partition] = wire.ReadResponse(status=status)
        self._woken.set()

    # --- wake-ups --------------------------------------------------------------------------------

    def _mark_ready(self, source: Source) -> None:
        if source not in self._ready:
            self._ready[source] = None
            self._woken.set()

    async def _wait(self, latest: float) -> None:
        """Returns when there is work, or at the loop time `latest`."""
        self._woken.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(latest):
                await self._woken.wait()

    async def _wait_with_reviews(self, latest: float) -> None:
        self._node.reviews.add(self._review_waiting)
        try:
            await self._wait(latest)
        finally:
            self._node.reviews.remove(self._review_waiting)

    def _review_waiting(self) -> int:
        try:
            self._review()
        except Exception as error:  # The Read raises it, and the others are still reviewed.
            self._failed("review", error)
        if self._ready or self._cursors.unplaced:
            self._woken.set()
        return len(self._cursors.all)

    async def _follow_draining(self) -> None:
        await self._node.draining.wait()
        self._woken.set()

    def _failed(self, _name: str, error: BaseException) -> None:
        self._failure = error
        self._woken.set()
