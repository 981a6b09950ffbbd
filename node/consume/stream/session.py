"""A consumer of a stream subscription, on the node that serves it.

    coordinating leader ──── what it should have ──► take / revoke ──► StreamFeed ──► consumer
                                                      │                                  │
    leader of each partition ◄── take, keep, give back ┘◄────────── commit ──────────────┘

A partition that should go to another consumer is read no further. When the consumer has committed
all that it got, or its time is over, the partition is given back, and the next owner goes on there:
so nothing is delivered twice.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence

from cluster.tasks import TaskGroup
from node.consume.consumer_stream import WINDOW_BYTES, ConsumerStream, checked_window, unexpected
from node.consume.stream.commits import StreamCommits
from node.consume.stream.feed import OwnedPartition, StreamFeed
from node.consume.stream.heartbeats import StreamHeartbeats
from node.consume.stream.owners import PartitionOwners
from node.metadata.partition_router import PartitionRouter
from node.metadata.topics.model import Subscription, Topic
from node.metadata.topics.subscription_settings import revoke_timeout_ms
from node.read.positions import PositionService
from node.read.request import Taken
from node.read.service import ReadService
from node.rpc.call import HOLD_S, Deadline
from node.rpc.errors import RequestRefused, bad_request
from node.rpc.fan_out import ask_all
from node.v1 import consume_pb2 as consume
from node.v1 import share_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

_ALIVE_S = 1.0
_BACK_S = 2.0  # of taking back what has a leader; elections mostly take less
_RETRY_S = 0.1  # of taking up to 32 partitions that others still have
_CLOSE_S_MAX = 2.0
_PROBE_S = 0.6  # This is long enough to try two relays.
_FAILOVER_S = 3.0  # An ordinary election should not move the assignment to another partition.


class StreamSession:
    """`consumer`: who it is, checked. Raises RequestRefused from `run`."""

    def __init__(
        self,
        *,
        router: PartitionRouter,
        owners: PartitionOwners,
        reading: ReadService,
        positions: PositionService,
        topic: Topic,
        subscription: Subscription,
        consumer: consume.OpenConsumer,
        opened: pb.OpenSession,
        stream: ConsumerStream,
    ) -> None:
        self._router = router
        self._owners = owners
        self._reading = reading
        self._positions = positions
        self._topic = topic
        self._subscription = subscription
        self._consumer = consumer
        self._opened = opened
        self._stream = stream
        self._feed = StreamFeed(
            self._stream,
            self._read,
            count_sent=reading.count_sent,
            taken=Taken(consumer.message_bytes_max, consumer.accepts_zstd),
            window_records=opened.window_records,
            window_bytes=opened.window_bytes or WINDOW_BYTES,
        )
        self._share: Sequence[int] = ()  # what it should have
        self._had = {last.partition: last for last in opened.last_offsets}
        # It may still have these from an older stream: their leaders have not answered yet.
        self._returning: dict[int, None] = {}
        self._late: asyncio.Task[None] | None = None  # asks for those without a leader
        self._coordinator = 0  # the partition whose leader computes the assignment
        self._sharing_term = 0  # of that leader
        self._is_shared = asyncio.Event()  # there may be something to take
        self._is_taken = asyncio.Event()  # nothing is being taken
        self._is_taken.set()
        self._troubled: dict[int, None] = {}  # partitions of which the consumer was told trouble
        self._is_all_paused = False  # which includes partitions that are added later
        self._heard_at = asyncio.get_running_loop().time()
        self._tasks = TaskGroup("consume stream")
        self._commits = StreamCommits(stream, self._feed, self._tasks, self._commit_one)
        self._heartbeats = StreamHeartbeats(
            router,
            owners,
            subscription_id=consumer.subscription_id,
            owned=self._feed.owned,
            silent_ms=self._silent_ms,
            answered=self._check_ownership,
        )

    async def run(self, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        """Until the consumer ends its side, or the session is lost."""
        self._stream.say_opened(
            self._consumer, topic_id=self._topic.topic_id, node_id=self._router.node_id
        )
        async with self._tasks as tasks:
            sharing = tasks.start(self._follow_share(), name="share")
            tasks.start(self._take_all(requests, sharing), name="requests")
            tasks.start(self._take_share(), name="take")
            tasks.start(self._follow_growth(), name="growth")
            tasks.start(self._feed.run(tasks), name="feed")
            tasks.start(self._keep_alive(), name="alive")
            tasks.start(self._heartbeats.relay_forever(), name="relay")
            tasks.start(self._stream.follow_draining(), name="draining")
            tasks.start(self._stream.break_silence(), name="heartbeat")
            try:
                await self._stream.write_all()
            finally:
                tasks.cancel()

    def _read(self, starts: dict[int, int]) -> AsyncGenerator[wire.ReadResponse, None]:
        request = pb.ReadRequest(
            topic=self._topic.name,
            topic_id=self._topic.topic_id,
            partitions=[
                pb.ReadPartition(partition=partition, start=pb.StartPosition(offset=offset))
                for partition, offset in starts.items()
            ],
            max_message_bytes=self._consumer.message_bytes_max,
            follow=True,
            accept_codecs=self._opened.accept_codecs,
        )
        return self._reading.read(request, self._stream.call, drop=self._feed.read_again)

    # --- what the consumer says ------------------------------------------------------------------

    async def _take_all(
        self, requests: AsyncIterator[pb.ConsumeRequest], sharing: asyncio.Task[None]
    ) -> None:
        try:
            async for request in requests:
                self._heard_at = asyncio.get_running_loop().time()
                if request.WhichOneof("command") == "close":
                    sharing.cancel()
                    await self._close()
                    break
                await self._take(request)
        except RequestRefused as refused:
            self._stream.refuse(refused)
        await self._commits.all_answered()
        self._stream.end()

    async def _take(self, request: pb.ConsumeRequest) -> None:
        """Raises RequestRefused."""
        feed = self._feed
        match request.WhichOneof("command"):
            case "commit":
                await self._commits.add(request.commit)
            case "set_window":
                window = request.set_window
                feed.widen(
                    checked_window(window.window_records), window.window_bytes or feed.window_bytes
                )
            case "pause" | "resume" as command:
                known = range(self._topic.partitions)
                if not getattr(request, command).partitions:
                    self._is_all_paused = command == "pause"
                partitions = getattr(request, command).partitions or known
                feed.pause((p for p in partitions if p in known), is_paused=command == "pause")
            case "heartbeat":
                pass
            case "settle":
                text = "a subscription of kind STREAM has no leases: commit a position"
                raise bad_request("settle", text)
            case command:
                raise unexpected(command)

    async def _commit_one(self, commit: pb.CommitPosition) -> pb.CommitResult:
        request = pb.CommitRequest(
            topic=self._topic.name,
            topic_id=self._topic.topic_id,
            subscription=self._subscription.name,
            subscription_id=self._consumer.subscription_id,
            positions=[commit],
        )
        try:
            return (await self._positions.commit(request, self._stream.call)).results[0]
        except RequestRefused as refused:
            return pb.CommitResult(partition=commit.partition, error=refused.error)

    async def _close(self) -> None:
        """The others get each partition as soon as its commits are stored, or given up."""
        expiry = Deadline(self._consumer.session_timeout_ms / 1000)
        self._stream.close()
        if self._late is not None:
            self._late.cancel()
        self._share = ()
        with contextlib.suppress(RequestRefused):  # then it is missed soon
            await self._ask_share(is_leaving=True)
        await self._is_taken.wait()  # what is asked for may be given

        async def let_go(partition: int) -> None:
            await self._commits.finish(partition, expiry)
            owned = self._feed.owned.get(partition)
            if partition in self._returning and not self._lacks_leader(partition):
                owned = await self._ask_partition(partition, _CLOSE_S_MAX, is_coming_back=True)
            if owned is not None:
                await self._give_back(owned)

        await ask_all(self._held(), let_go, comes_last=self._lacks_leader)

    def _held(self) -> list[int]:
        """Its partitions, with those that it had on an older stream and may still have."""
        return [*self._feed.owned, *(p for p in self._returning if p in self._had)]

    # --- what it should have ---------------------------------------------------------------------

    async def _follow_share(self) -> None:
        if self._opened.HasField("session_id"):
            await self._come_back()
        while True:
            await self._restore_coordinator()
            try:
                answer = await self._ask_share()
            except RequestRefused as refused:
                if refused.error.retriable and self._set_coordinator(self._first_led_partition()):
                    continue
                self._say_trouble(self._coordinator, refused)
            else:
                if answer.leader_term != self._sharing_term:
                    self._sharing_term = answer.leader_term
                    continue
                self._say_well(self._coordinator)
                # The coordinator may hear of added partitions before this node does.
                self._share = tuple(p for p in answer.partitions if p < self._topic.partitions)
                self._balance()
            await asyncio.sleep(_ALIVE_S)

    async def _follow_growth(self) -> None:
        async for topic, added in self._router.growths(self._topic):
            self._topic = topic
            if self._is_all_paused:
                self._feed.pause(added, is_paused=True)

    async def _restore_coordinator(self) -> None:
        """Moves back towards partition 0, whose leader may be known only to other nodes."""
        self._set_coordinator(min(self._coordinator, self._first_led_partition()))
        if self._coordinator:
            probe = own.ShareRequest()  # A request without a term changes nothing.
            with contextlib.suppress(RequestRefused):
                group_id = self._topic.group_ids[0]
                await self._router.ask(group_id, self._owners.share, probe, Deadline(_PROBE_S))
                self._set_coordinator(0)

    def _lacks_leader(self, partition: int) -> bool:
        is_relayed = partition in self._heartbeats.relayed
        return not is_relayed and self._router.lacks_leader(self._topic, partition)

    def _first_led_partition(self) -> int:
        """Nodes may disagree on it. That is safe, because each partition records its own owner."""
        return next((p for p in range(self._topic.partitions) if not self._lacks_leader(p)), 0)

    def _set_coordinator(self, partition: int) -> bool:
        """Returns whether the coordinator changed."""
        if partition == self._coordinator:
            return False
        self._say_well(self._coordinator)
        self._coordinator, self._sharing_term = partition, 0
        return True

    async def _ask_share(self, *, is_leaving: bool = False) -> own.ShareResponse:
        """Asks the leader of the coordinating partition. Raises RequestRefused."""
        consumer = self._consumer
        request = own.ShareRequest(
            subscription_id=consumer.subscription_id,
            session_id=consumer.session_id,
            session_timeout_ms=consumer.session_timeout_ms,
            silent_ms=self._silent_ms(),
            wanted=self._opened.partitions,
            owned=self._held(),
            is_leaving=is_leaving,
            leader_term=self._sharing_term,
            consumer_name=consumer.consumer_name,
            node_id=consumer.node_id,
        )
        within_s = _FAILOVER_S if self._topic.partitions > 1 else HOLD_S
        deadline = Deadline(_CLOSE_S_MAX if is_leaving else within_s)
        return await self._router.ask(
            self._topic.group_ids[self._coordinator], self._owners.share, request, deadline
        )

    async def _come_back(self) -> None:
        """What the consumer still has stays its own, also if whoever shares out has never heard of
        it: its node may have died with the leader of partition 0. A consumer that tells what it had
        does not wait for partitions without a leader."""
        self._returning = dict.fromkeys(self._opened.partitions or range(self._topic.partitions))
        await self._take_back(_BACK_S if self._had else HOLD_S)
        if self._returning:
            self._late = self._tasks.start(self._take_back_late(), name="take back")

    async def _take_back_late(self) -> None:
        while self._returning:
            for partition, refused in (await self._take_back(HOLD_S)).items():
                self._say_trouble(partition, refused)
            await asyncio.sleep(_RETRY_S)

    async def _take_back(self, within_s: float) -> dict[int, RequestRefused]:
        """By partition, why it is not known yet whose it is."""

        async def take(partition: int) -> bool:
            taken = await self._ask_partition(partition, within_s, is_coming_back=True)
            del self._returning[partition]
            self._say_well(partition)
            if taken is not None:
                self._share = tuple(dict.fromkeys((*self._share, partition)))
                self._add(taken)
            elif partition in self._had:  # it was silent for too long
                generation = self._had[partition].generation
                self._stream.say(revoked=pb.Revoked(partition=partition, generation=generation))
            self._is_shared.set()
            return True

        partitions = list(self._returning)
        answers = await ask_all(partitions, take, comes_last=self._lacks_leader)
        told = zip(partitions, answers, strict=True)
        return {partition: one for partition, one in told if isinstance(one, RequestRefused)}

    def _balance(self) -> None:
        self._is_shared.set()
        for owned in list(self._feed.owned.values()):
            if owned.partition not in self._share and not owned.is_ending:
                self._tasks.start(self._revoke(owned), name=f"revoke {owned.partition}")

    async def _take_share(self) -> None:
        """What it should have, as soon as it is free."""
        while True:
            known = self._feed.owned.keys() | self._returning.keys()
            missing = [p for p in self._share if p not in known]
            if missing:
                self._is_taken.clear()
                await ask_all(missing, self._take_partition, comes_last=self._lacks_leader)
                self._is_taken.set()
                await asyncio.sleep(_RETRY_S * max(1, len(missing) // 32))
            else:
                self._is_shared.clear()
                await self._is_shared.wait()

    async def _take_partition(self, partition: int) -> None:
        """If it is free."""
        try:
            taken = await self._ask_partition(partition, _ALIVE_S)
        except RequestRefused as refused:
            self._say_trouble(partition, refused)
            return
        self._say_well(partition)
        if taken is not None and partition in self._share:
            self._add(taken)
        elif taken is not None:  # meanwhile it should go to somebody else
            await self._give_back(taken)

    async def _ask_partition(
        self, partition: int, within_s: float, *, is_coming_back: bool = False
    ) -> OwnedPartition | None:
        """None: it is not the consumer's yet. Raises RequestRefused."""
        group_id = self._topic.group_ids[partition]
        request = own.TakePartitionRequest(
            subscription_id=self._consumer.subscription_id,
            session_id=self._consumer.session_id,
            session_timeout_ms=self._consumer.session_timeout_ms,
            is_coming_back=is_coming_back,
        )
        taken = await self._router.ask(group_id, self._owners.take, request, Deadline(within_s))
        if not taken.generation:
            return None
        had = self._had.get(partition)
        return OwnedPartition(
            partition,
            group_id,
            taken.generation,
            taken.stream,
            next_offset=taken.position,
            position=taken.position,
            arrived_offset=had.next_offset if had and had.generation == taken.generation else 0,
        )

    def _add(self, taken: OwnedPartition) -> None:
        self._stream.say(
            assigned=pb.Assigned(
                partition=taken.partition, generation=taken.generation, position=taken.next_offset
            )
        )
        self._feed.add(taken)

    async def _revoke(self, owned: OwnedPartition) -> None:
        """Returns when others can have it. Without a leader, who stores commits, it has longer."""
        grace_ms = revoke_timeout_ms(self._subscription.settings)
        self._feed.end(owned)
        self._stream.say(
            revoking=pb.Revoking(
                partition=owned.partition, generation=owned.generation, grace_ms=grace_ms
            )
        )
        finishing = self._tasks.start(self._feed.all_committed(owned), name="finish")
        wait_s = grace_ms / 1000
        while not (await asyncio.wait([finishing], timeout=wait_s))[0]:
            wait_s = max(wait_s, _RETRY_S)  # a grace of 0 would keep the node busy
            if not self._lacks_leader(owned.partition):
                finishing.cancel()
        await self._give_back(owned)
        self._revoked(owned)

    def _revoked(self, owned: OwnedPartition) -> None:
        if self._feed.owned.get(owned.partition) is owned:
            self._had.pop(owned.partition, None)
            self._feed.remove(owned)
            self._stream.say(
                revoked=pb.Revoked(partition=owned.partition, generation=owned.generation)
            )
            self._balance()  # it may be the consumer's again

    async def _give_back(self, owned: OwnedPartition) -> None:
        """Without a leader that answers it is lost as if the consumer had died."""
        request = own.GiveBackPartitionRequest(
            subscription_id=self._consumer.subscription_id,
            generation=owned.generation,
            stream=owned.stream,
        )
        deadline = Deadline(HOLD_S)
        while deadline.left_s():
            try:
                await self._router.ask(
                    owned.group_id, self._owners.give_back, request, Deadline(_CLOSE_S_MAX)
                )
                return
            except RequestRefused:
                await asyncio.sleep(_RETRY_S)

    def _say_trouble(self, partition: int, refused: RequestRefused) -> None:
        """Once. What does not pass ends the stream."""
        if not refused.error.retriable:
            self._stream.refuse(refused)
        elif partition not in self._troubled:
            self._troubled[partition] = None
            self._stream.say(status=wire.PartitionStatus(partition=partition, error=refused.error))

    def _say_well(self, partition: int) -> None:
        if partition in self._troubled:
            del self._troubled[partition]
            self._stream.say(status=wire.PartitionStatus(partition=partition))

    # --- signs of life ---------------------------------------------------------------------------

    def _silent_ms(self) -> int:
        return int((asyncio.get_running_loop().time() - self._heard_at) * 1000)

    async def _keep_alive(self) -> None:
        """They are the consumer's own: none is made here."""
        loop = asyncio.get_running_loop()
        while True:
            slept_at = loop.time()
            await asyncio.sleep(_ALIVE_S)
            late_s = loop.time() - slept_at - _ALIVE_S
            if late_s > _ALIVE_S:  # this process stood still, not the consumer
                self._heard_at = min(loop.time(), self._heard_at + late_s)
            if self._silent_ms() > self._consumer.session_timeout_ms:
                text = f"nothing was heard for {self._consumer.session_timeout_ms} ms"
                self._stream.refuse(RequestRefused("SESSION_EXPIRED", text))
            present = self._router.catalog.subscription_by_id(self._consumer.subscription_id)
            if present is None:
                text = "the subscription was deleted"
                self._stream.refuse(RequestRefused("SUBSCRIPTION_NOT_FOUND", text))
            else:
                self._subscription = present
            await self._heartbeats.send_direct()

    def _check_ownership(
        self, partitions: list[OwnedPartition], answer: own.KeepPartitionsResponse
    ) -> None:
        if answer.replaced:
            text = "the session was opened again elsewhere"
            self._stream.refuse(RequestRefused("SESSION_REPLACED", text))
        for owned in partitions:
            if owned.group_id in answer.lost and self._feed.owned.get(owned.partition) is owned:
                # The consumer may have been kicked, so the coordinator must assign it again.
                self._share = tuple(p for p in self._share if p != owned.partition)
                self._revoked(owned)
