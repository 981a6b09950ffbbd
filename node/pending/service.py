"""Sends the commands of consumer groups from any node to the leader of their partition."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import NamedTuple

from cluster.api import RandomSource
from cluster.tasks import TaskGroup
from node.consume.queue.leader.leader_link import FindQueue
from node.metadata.catalog_access import CatalogAccess
from node.metadata.partition_router import PartitionRouter
from node.pending.blocked import BlockedReaders
from node.pending.operations import GroupOperations
from node.pending.proposer import STEP_ENTRIES_MAX
from node.rpc.call import HOLD_S, Deadline
from node.rpc.errors import RequestRefused
from node.v1 import pending_pb2 as pb
from node.v1.entries_pb2 import EntryPage

REPLY_BYTES_MAX = 32 << 20

_DRAINED_MAX = 10_000
_DELETED_AT_ONCE_MAX = 1_000


class Group(NamedTuple):
    """Names a queue subscription in one partition, which is given by its Raft group."""

    group_id: int
    subscription_id: str


class Outcome(NamedTuple):
    """Has the result of a step, and `size` bytes of `pages` with its first `done` entries."""

    result: pb.StepResult
    pages: Sequence[EntryPage] = ()
    done: int = 0
    size: int = 0


class GroupService:
    """Numbers the steps of this process, so that each takes effect once however often it is sent.
    Methods raise RequestRefused."""

    def __init__(
        self,
        router: PartitionRouter,
        access: CatalogAccess,
        find: FindQueue,
        random: RandomSource,
        tasks: TaskGroup,
    ) -> None:
        self.router = router
        self.access = access
        self._operations = GroupOperations(router, find, tasks)
        self.blocked = BlockedReaders(self._ask_to_read, tasks)
        self._random = random
        self._caller = 0
        self._sequences = count(1)
        self._awaited: dict[Group, dict[int, None]] = {}  # sequences, in rising order
        self._drained: dict[Group, None] = {}  # groups whose last read took all that was there

    async def step(
        self, group: Group, step: pb.GroupStep, deadline: Deadline, *, is_confined: bool = False
    ) -> Outcome:
        """Divides a long list of ids among several log entries, so that no replica stalls.

        A caller that `is_confined` has no right on the topic beyond the subscription.
        """
        is_deletion = step.kind == pb.GroupStep.KIND_ACK_DELETE
        size = _DELETED_AT_ONCE_MAX if is_deletion else STEP_ENTRIES_MAX
        if len(step.entries.ms) <= size:
            return await self._step(group, step, deadline, is_confined)
        whole, part = Outcome(pb.StepResult()), pb.GroupStep()
        part.CopyFrom(step)
        for first in range(0, len(step.entries.ms), size):
            ms, seq = (ids[first : first + size] for ids in (step.entries.ms, step.entries.seq))
            part.entries.CopyFrom(pb.EntryColumns(ms=ms, seq=seq))
            try:
                whole = _joined(whole, await self._step(group, part, deadline, is_confined))
            except RequestRefused as refused:
                if not first:
                    raise
                text = f"the command has taken effect for its first {first} ids: {refused}"
                raise RequestRefused("OUTCOME_UNKNOWN", text) from refused
            if whole.size >= REPLY_BYTES_MAX:
                break
        return whole

    async def _step(
        self, group: Group, step: pb.GroupStep, deadline: Deadline, is_confined: bool
    ) -> Outcome:
        self._caller = self._caller or self._random.randrange(1, 1 << 64)
        awaited, sequence = self._awaited.setdefault(group, {}), next(self._sequences)
        awaited[sequence] = None
        request = pb.StepRequest(
            subscription_id=group.subscription_id, step=step, is_confined=is_confined
        )
        request.step.caller, request.step.sequence = self._caller, sequence
        request.step.floor = next(iter(awaited))
        try:
            answer = await self.router.ask(group.group_id, self._operations.step, request, deadline)
        finally:
            del awaited[sequence]
            if not awaited:
                del self._awaited[group]
        if not answer.HasField("bodies"):
            return Outcome(answer.result)
        offsets, pages, done = (
            answer.result.entries.offsets,
            [answer.bodies.page],
            answer.bodies.done,
        )
        size = answer.bodies.page.ByteSize()
        while done < len(offsets) and size < REPLY_BYTES_MAX:
            rest = pb.EntryColumns(offsets=offsets[done:])
            try:
                more = await self.router.ask(
                    group.group_id, self._operations.bodies, rest, deadline
                )
            except RequestRefused as refused:
                text = f"the entries were delivered, but could not be read: {refused}"
                raise RequestRefused("OUTCOME_UNKNOWN", text) from refused
            pages.append(more.page)
            done, size = done + more.done, size + more.page.ByteSize()
        return Outcome(answer.result, pages, done, size)

    async def read_new(
        self, group: Group, step: pb.GroupStep, deadline: Deadline, *, is_woken: bool = False
    ) -> Outcome:
        """Works like `step`, but first asks whether a drained group has anything, so that polling
        it writes no log entries."""
        if group in self._drained and not is_woken:
            request = pb.GroupWaitRequest(
                subscription_id=group.subscription_id,
                consumer=step.consumer,
                min_idle_ms=step.min_idle_ms if step.HasField("min_idle_ms") else None,
            )
            if not await self._ask_to_read(group.group_id, request, deadline):
                return Outcome(pb.StepResult())
        outcome = await self.step(group, step, deadline)
        self._drained.pop(group, None)
        if is_woken or len(outcome.result.entries.ms) < step.count:
            self._drained[group] = None
            if len(self._drained) > _DRAINED_MAX:
                del self._drained[next(iter(self._drained))]
        return outcome

    async def _ask_to_read(
        self, group_id: int, request: pb.GroupWaitRequest, deadline: Deadline | None = None
    ) -> bool:
        deadline = deadline or Deadline(HOLD_S)
        return (
            await self.router.ask(group_id, self._operations.wait, request, deadline)
        ).should_read

    async def query(
        self, group: Group, query: pb.PendingQuery, deadline: Deadline
    ) -> pb.PendingPage:
        query.subscription_id = group.subscription_id
        return await self.router.ask(group.group_id, self._operations.query, query, deadline)

    async def info(
        self, group_id: int, request: pb.GroupInfoRequest, deadline: Deadline
    ) -> pb.GroupInfoResponse:
        return await self.router.ask(group_id, self._operations.info, request, deadline)

    async def locate(self, group_id: int, step: pb.GroupStep, deadline: Deadline) -> pb.GroupStep:
        """Returns a step that creates a group, with the id and the position at which it begins."""
        return await self.router.ask(group_id, self._operations.locate, step, deadline)


def _joined(earlier: Outcome, later: Outcome) -> Outcome:
    result, total = earlier.result, earlier.result.count + later.result.count
    result.MergeFrom(later.result)
    result.count = total
    pages = [*earlier.pages, *later.pages]
    return Outcome(result, pages, earlier.done + later.done, earlier.size + later.size)
