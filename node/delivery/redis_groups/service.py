"""Sends the commands of consumer groups from any node to the leader of their partition.

A step is one operation on a Redis consumer group. Blocked readers of the same group form a
`WaitQueue`, which makes one call to the leader for all of them. A `ReplyRoom` reserves memory
before a large reply is loaded.

The ids of entries, which Redis writes as `ms-seq`, travel in the parallel lists `ms` and `seq`.
`len(entries.ms)` is therefore the number of entries.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections import deque
from collections.abc import Awaitable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from cachetools import FIFOCache
from google.protobuf.message import Message

from cluster.api import RandomSource
from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.background.timing import QUICK_RETRY_S, RETRY_S, poll_until
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.pauses import QueuePauses
from node.delivery.redis_groups.early_read import EarlyRead, PageEncoder
from node.delivery.redis_groups.operations import RedisGroupLeader
from node.delivery.redis_groups.presence import ConnectedConsumers
from node.delivery.redis_groups.proposer import entries_max
from node.delivery.redis_groups.window import READ_BYTES
from node.log.redis_streams.pages import UNRESERVED_BYTES_MAX, UNRESERVED_PAGE_BYTES_MAX, ReplyRoom
from node.partition.redis_groups.ids import id_message
from node.partition.redis_streams.ids import ID_MAX
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.topics.model import SubscriptionKind
from node.v1 import pending_pb2 as pb
from node.v1.entries_pb2 import EntryPage

REPLY_BYTES_MAX = 32 << 20

_DRAINED_MAX = 10_000
_READ_NEW = pb.GroupStep.KIND_READ_NEW
_READ_HISTORY = pb.GroupStep.KIND_READ_HISTORY
_AUTO_CLAIM = pb.GroupStep.KIND_AUTO_CLAIM
_ACK_DELETE = pb.GroupStep.KIND_ACK_DELETE
_SEARCHES = (_READ_NEW, _READ_HISTORY, _AUTO_CLAIM)


class Group(NamedTuple):
    """Names a queue subscription in one partition, which is given by its Raft group."""

    group_id: int
    subscription_id: str


class WaitQueue(NamedTuple):
    """Identifies the blocked readers that wait for the same event. `topic` is a full name."""

    topic: str
    group: Group
    min_idle_ms: int | None


class _BlockedReader(NamedTuple):
    since_ms: int
    records: int
    woken: asyncio.Future[WaitQueue]


class StepReply(NamedTuple):
    """The result of a step, with the records of its first `done` entries in `pages`, which take
    `size` bytes."""

    result: pb.StepResult
    pages: Sequence[EntryPage] = ()
    done: int = 0
    size: int = 0
    has_more: bool = False  # See StepResponse.
    encoded: list[bytes] | None = None  # The caller's PageEncoder has already made this of `pages`.


@dataclass(eq=False, repr=False)
class RedisGroupService:
    """The client's side of RedisGroupLeader. It numbers the steps of this process, so that each
    takes effect once however often it is sent. Methods raise RequestRefused."""

    router: PartitionRouter
    access: CatalogAccess
    _find: FindQueue
    _random: RandomSource
    _tasks: TaskGroup
    _pauses: QueuePauses

    def __post_init__(self) -> None:
        self._pauses.drains.append(self._finish_paused_steps)
        self._operations = RedisGroupLeader(self.router, self._find, self._tasks)
        self._blocked = Coalescer(self._tasks, "blocked readers", self._wait_at_leader)
        self.consumers = ConnectedConsumers(self._report_consumers, self._tasks)
        self._caller = 0  # a random id of this process, chosen at its first step
        self._sequences = count(1)
        self._awaited: dict[Group, dict[int, None]] = {}  # unanswered sequences, in rising order
        # The last read of these groups took all that was there.
        self._drained = FIFOCache[Group, None](_DRAINED_MAX)

    async def step(
        self,
        group: Group,
        step: pb.GroupStep,
        room: ReplyRoom | None = None,
        *,
        is_confined: bool = False,
    ) -> StepReply:
        """Runs a step. One with many entries is divided into parts, so that no replica stalls.

        Each part has its own deadline. A caller that `is_confined` has no right on the topic beyond
        the subscription.
        """
        part_size = entries_max(step, self._queues_beside(group) if step.kind == _ACK_DELETE else 0)
        if step.kind in _SEARCHES:
            return await self._search(group, step, part_size, room)
        if len(step.entries.ms) <= part_size:
            return await self._step(group, step, room, is_confined)
        return await self._step_in_parts(group, step, part_size, room, is_confined)

    async def _step_in_parts(
        self,
        group: Group,
        step: pb.GroupStep,
        part_size: int,
        room: ReplyRoom | None,
        is_confined: bool,
    ) -> StepReply:
        """Runs a step for `part_size` of its ids at a time, until the reply is full."""
        whole = StepReply(pb.StepResult())
        part = pb.GroupStep()
        part.CopyFrom(step)
        for first in range(0, len(step.entries.ms), part_size):
            ms = step.entries.ms[first : first + part_size]
            seq = step.entries.seq[first : first + part_size]
            part.entries.CopyFrom(pb.EntryColumns(ms=ms, seq=seq))
            try:
                whole = _joined(whole, await self._step(group, part, room, is_confined))
            except RequestRefused as refused:
                if not first:
                    raise
                text = f"the command has taken effect for its first {first} ids: {refused}"
                raise RequestRefused("OUTCOME_UNKNOWN", text) from refused
            await _reserve(room, whole.size)
            if whole.size >= REPLY_BYTES_MAX:
                break
        return whole

    def _queues_beside(self, group: Group) -> int:
        """Returns the number of queues on the group's topic, including its own."""
        catalog = self.router.catalog
        row = catalog.subscription_by_id(group.subscription_id)
        return 0 if row is None else catalog.count_subscriptions(SubscriptionKind.QUEUE, row.topic)

    async def _search(
        self,
        group: Group,
        step: pb.GroupStep,
        size: int,
        room: ReplyRoom | None,
        encode: PageEncoder | None = None,
    ) -> StepReply:
        """Runs a step that finds up to `count` entries itself, at most `size` at a time."""
        part = pb.GroupStep()
        remaining = step.count
        whole = None
        part.CopyFrom(step)
        while True:
            part.count = min(remaining, size)
            try:
                reply = await self._step(group, part, room, is_confined=False, encode=encode)
            except RequestRefused as refused:
                if whole is None or not refused.error.outcome_known:
                    raise
                return whole
            whole = reply if whole is None else _joined(whole, reply)
            encode = None  # Only a reply of one part can be encoded early.
            # XAUTOCLAIM also uses up its count by examining entries.
            remaining -= part.count if step.kind == _AUTO_CLAIM else len(reply.result.entries.ms)
            bytes_max = READ_BYTES if step.kind == _READ_NEW else REPLY_BYTES_MAX
            if not remaining or whole.size >= bytes_max or not _continue_after(part, reply):
                return whole
            await _reserve(room, whole.size)

    async def _step(
        self,
        group: Group,
        step: pb.GroupStep,
        room: ReplyRoom | None,
        is_confined: bool,
        encode: PageEncoder | None = None,
    ) -> StepReply:
        """Sends one numbered step, and then fetches the records that its answer had no room for."""
        self._caller = self._caller or self._random.randrange(1, 1 << 64)
        awaited = self._awaited.setdefault(group, {})
        sequence = next(self._sequences)
        awaited[sequence] = None
        request = pb.StepRequest(subscription_id=group.subscription_id, is_confined=is_confined)
        request.step.CopyFrom(step)
        request.step.caller = self._caller
        request.step.sequence = sequence
        request.step.floor = next(iter(awaited))  # No lower sequence will be sent again.
        early = None if encode is None else EarlyRead(encode)
        early_reads = self._operations.early_reads
        if early is not None:
            early_reads[self._caller, sequence] = early
        try:
            answer = await self._ask(group, self._operations.step, request)
        finally:
            early_reads.pop((self._caller, sequence), None)
            del awaited[sequence]
            if not awaited:
                del self._awaited[group]
        if not answer.HasField("bodies"):
            return StepReply(answer.result)
        result = answer.result
        has_more = answer.has_more
        pages = [answer.bodies.page]
        done = answer.bodies.done
        size = pages[0].ByteSize()
        if room is not None and not room.has_room and size > UNRESERVED_PAGE_BYTES_MAX:
            # Drop the records while waiting for memory, and fetch them again below. The result is
            # copied, because a field of a protobuf message keeps the whole message alive.
            result = deepcopy(result)
            pages = []
            done = 0
            size = 0
            del answer
            await room.await_room()
        offsets = result.entries.offsets
        while done < len(offsets) and size < REPLY_BYTES_MAX:
            await _reserve(room, size)
            await asyncio.sleep(0)  # A leader in this process answers without waiting.
            rest = pb.EntryColumns(offsets=offsets[done:])
            try:
                more = await self._ask(group, self._operations.bodies, rest)
            except RequestRefused as refused:
                text = f"the entries were delivered, but could not be read: {refused}"
                raise RequestRefused("OUTCOME_UNKNOWN", text) from refused
            pages.append(more.page)
            done += more.done
            size += more.page.ByteSize()
        encoded = None if early is None else early.encoded
        return StepReply(result, pages, done, size, has_more, encoded)

    async def _finish_paused_steps(self) -> None:
        """Waits for the steps that paused groups have begun. The entries of such a step are
        pending, and would be stranded if its reply were withheld."""
        begun = [
            (sequences, set(sequences))
            for group, sequences in self._awaited.items()
            if self._pauses.is_paused(group.subscription_id)
        ]
        await poll_until(lambda: all(old.isdisjoint(now) for now, old in begun), QUICK_RETRY_S)

    async def read_new(
        self,
        group: Group,
        step: pb.GroupStep,
        room: ReplyRoom | None,
        encode: PageEncoder,
        *,
        is_woken: bool = False,
    ) -> StepReply:
        """Works like `step`, but first asks whether a drained group has anything, so that polling
        it writes no log entries."""
        if group in self._drained and not is_woken:
            request = pb.GroupWaitRequest(
                subscription_id=group.subscription_id,
                consumer=step.consumer,
                min_idle_ms=step.min_idle_ms if step.HasField("min_idle_ms") else None,
            )
            if not (await self._ask(group, self._operations.wait, request)).should_read:
                return StepReply(pb.StepResult())
        outcome = await self._search(group, step, entries_max(step, 0), room, encode)
        self._drained.pop(group, None)
        if is_woken or len(outcome.result.entries.ms) < step.count:
            self._drained[group] = None
        return outcome

    async def wait(self, queues: Sequence[WaitQueue], since_ms: int, count: int) -> WaitQueue:
        """Returns the queue in which a read may now succeed, or will report an error."""
        reader = _BlockedReader(since_ms, count, asyncio.get_running_loop().create_future())
        joined = [self._blocked[queue] for queue in queues]
        for readers in joined:
            insort(readers, reader, key=lambda one: one.since_ms)
        try:
            return await reader.woken
        finally:
            for readers in joined:
                readers.remove(reader)

    async def _wait_at_leader(self, queue: WaitQueue, readers: deque[_BlockedReader]) -> None:
        """Makes one call for all readers of a queue, and wakes the one that has waited longest."""
        request = pb.GroupWaitRequest(
            subscription_id=queue.group.subscription_id,
            since_ms=readers[0].since_ms,
            count=readers[0].records,
            min_idle_ms=queue.min_idle_ms,
        )
        topic = self.router.catalog.topic_by_name(queue.topic)
        should_read = topic is None or queue.group.group_id not in topic.group_ids  # after RENAME
        try:
            if not should_read:
                answer = await self._ask(queue.group, self._operations.wait, request)
                should_read = answer.should_read
        except RequestRefused as refused:
            should_read = refused.reason != "NO_LEADER"  # The read reports any other error.
            if not should_read:
                await asyncio.sleep(RETRY_S)
        first = next((reader for reader in readers if not reader.woken.done()), None)
        if should_read and first is not None:
            first.woken.set_result(queue)
        await asyncio.sleep(0)  # This lets the reader leave its queues.

    def _ask[Q: Message, R: Message](
        self, group: Group, operation: PartitionOperation[Q, R], request: Q
    ) -> Awaitable[R]:
        return self.router.ask(group.group_id, operation, request, Deadline(HOLD_S))

    async def _report_consumers(self, group: Group, names: Sequence[bytes]) -> None:
        report = pb.ConnectedConsumers(
            subscription_id=group.subscription_id, node_id=self.router.node_id, names=names
        )
        await self._ask(group, self._operations.connected, report)

    async def query(self, group: Group, query: pb.PendingQuery) -> pb.PendingPage:
        query.subscription_id = group.subscription_id
        return await self._ask(group, self._operations.query, query)

    async def info(
        self, group_id: int, request: pb.GroupInfoRequest, deadline: Deadline
    ) -> pb.GroupInfoResponse:
        return await self.router.ask(group_id, self._operations.info, request, deadline)

    async def locate(self, group_id: int, step: pb.GroupStep, deadline: Deadline) -> pb.GroupStep:
        """Returns a step that creates a group, with the id and the position at which it begins."""
        return await self.router.ask(group_id, self._operations.locate, step, deadline)


async def _reserve(room: ReplyRoom | None, size: int) -> None:
    if room is not None and size > UNRESERVED_BYTES_MAX:
        await room.await_room()


def _continue_after(step: pb.GroupStep, found: StepReply) -> bool:
    """Makes the step continue its search, or returns False if that has ended."""
    entries = found.result.entries
    if step.kind == _AUTO_CLAIM:
        step.id.CopyFrom(found.result.next)
        return found.result.HasField("next")
    is_full = len(entries.ms) == step.count
    if step.kind == _READ_HISTORY:
        if not is_full:
            return False
        last_id = entries.ms[-1] << 64 | entries.seq[-1]
        if last_id == ID_MAX:
            return False
        step.id.CopyFrom(id_message(last_id + 1))
        return True
    # A second claim could take the entries that this read has just delivered.
    step.ClearField("min_idle_ms")
    return len(found.result.idle_ms) < step.count and (is_full or found.has_more)


def _joined(earlier: StepReply, later: StepReply) -> StepReply:
    result = earlier.result
    total = earlier.result.count + later.result.count
    result.ClearField("next")
    result.MergeFrom(later.result)
    result.count = total
    pages = [*earlier.pages, *later.pages]
    return StepReply(result, pages, earlier.done + later.done, earlier.size + later.size)
