"""Batches the steps of Redis consumer groups into ChangeGroup commands, on the partition leader.

A step is one operation on a group, such as a read, a claim or an acknowledgement. A command with
reads also carries a window: the stream entries that follow the group's cursor. Each group has one
command in flight, so the cursor is up to date when the next window is planned.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from itertools import islice

from cluster.api import NotLeader
from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.redis_groups.window import (
    add_entries_ahead,
    add_stream_facts,
    needs_scheduler,
    plan_window,
)
from node.log.redis_streams import index
from node.log.redis_streams.batch import deleted_at_once
from node.log.redis_streams.leader import add_needed_offset
from node.partition.commands import SESSIONS_MAX, ChangeGroup, GroupChanged
from node.partition.redis_groups.ids import id_message, id_of, ids_of
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.store.tiering.errors import NotCached
from node.v1 import pending_pb2 as pb

# These limit the stream entries of one command. New entries cost less, because they are delivered
# in ranges of consecutive ids.
READ_ENTRIES_MAX = 10_000
STEP_ENTRIES_MAX = 1_000

_Step = pb.GroupStep
_Queued = tuple[LocalReplica, pb.GroupStep, asyncio.Future[pb.StepResult]]
_COMMAND_STEPS_MAX = 500
_FEW_RANGES = 16  # An XACK with fewer ranges of ids is as cheap as a read of new entries.
# A scan visits each chunk of the pending list. Replacing a consumer visits all others.
_SCANNED_ENTRIES_MAX = 4_000_000
_REPLACED_CONSUMERS_MAX = 5
_SCANS = (_Step.KIND_READ_HISTORY, _Step.KIND_DELETE_CONSUMER, _Step.KIND_RELEASE)
_REFRESH_S = 0.25  # for the queue's scheduler to find the ready entries before a read
_CURSOR_MOVES = (_Step.KIND_CREATE, _Step.KIND_SET_ID)


class StepProposer:
    """Queues and proposes the steps of all groups that this node leads."""

    def __init__(self, router: PartitionRouter, tasks: TaskGroup) -> None:
        self._router = router
        self._queued = Coalescer(tasks, "group steps", self._propose_next)

    def is_idle(self, leader: QueueLeader) -> bool:
        return leader not in self._queued

    def submit(
        self, local: LocalReplica, leader: QueueLeader, step: pb.GroupStep
    ) -> asyncio.Future[pb.StepResult]:
        result: asyncio.Future[pb.StepResult] = asyncio.get_running_loop().create_future()
        self._queued[leader].append((local, step, result))
        return result

    async def _propose_next(self, leader: QueueLeader, queued: deque[_Queued]) -> None:
        """Proposes as many queued steps as one command may carry, and resolves their futures."""
        steps = list[pb.GroupStep]()
        futures = []
        work = 0.0  # as a fraction of what one command may cause
        while queued and len(steps) < _COMMAND_STEPS_MAX and work < 1:
            local, step, future = queued.popleft()
            if not future.done():  # Otherwise its caller has been cancelled.
                steps.append(step)
                futures.append(future)
                if queued:  # The cost matters only if another step could follow.
                    work += _work_fraction(local, leader, step)
                if _sets_last_id(step):  # Later reads need a window at the new cursor.
                    break
        try:
            results = await self._propose(local, leader, steps) if steps else ()
        except Exception as error:  # The router of each caller decides whether to retry.
            for future in futures:
                if not future.done():
                    future.set_exception(error)
            return
        for future, result in zip(futures, results, strict=True):
            if not future.done():
                future.set_result(result)

    async def _propose(
        self, local: LocalReplica, leader: QueueLeader, steps: list[pb.GroupStep]
    ) -> tuple[pb.StepResult, ...]:
        """Adds to the steps what the state machine cannot look up, and replicates them."""
        store = local.store
        queue = leader.queue
        reads = [step for step in steps if step.kind == _Step.KIND_READ_NEW]
        for step in steps:
            # XCLAIM with FORCE may name entries that are not pending, whose offsets are unknown.
            if step.force and step.entries.ms:
                step.entries.offsets[:] = await _offsets(local, leader, step.entries)
        if reads and needs_scheduler(leader):
            await wait_at_most(_REFRESH_S, leader.refresh())
        if leader.has_ended or not store.leader_term:
            raise NotLeader("the queue has another leader")

        # Nothing below waits before the proposal, so the window matches the queue's state.
        for step in steps:
            if _sets_last_id(step):
                _add_position(local, step)
        change = pb.GroupChange(
            subscription_id=queue.subscription_id,
            failed_attempts_max=leader.settings().failed_attempts_max,
        )
        for step in steps:  # The constructor would serialize and parse each.
            change.steps.add().CopyFrom(step)
        if reads:
            change.window.SetInParent()
            count = sum(step.count for step in reads)
            with suppress(NotCached):  # A read that gets nothing is postponed, and fetches.
                plan_window(leader, count, change.window, self._router.catalog)
            add_entries_ahead(local, leader, change.window)
            add_stream_facts(leader, change.stream)
        if any(step.mode == _Step.MODE_ACKED for step in steps):
            add_needed_offset(self._router, local, change)

        moves_cursor = steps[-1].kind in _CURSOR_MOVES  # Such a step is always the last.
        if moves_cursor:
            local.moves_back()  # Retention must keep consumed entries until it is applied.
        next_row_id = queue.next_id  # It changes if the command adds rows to the queue.
        command = ChangeGroup(store.stamp(), change.SerializeToString())
        try:
            reply = await propose(local, command)
        except RequestRefused as refused:  # The machine has no other reason to refuse.
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the group was deleted") from refused
        assert isinstance(reply, GroupChanged), f"{reply!r} to a ChangeGroup"

        # The command has bypassed the queue's leader, which serves the other protocols.
        if moves_cursor:
            leader.changed()
        elif not leader.is_idle or queue.next_id != next_row_id:
            leader.sync_from_state()
            leader.wake()
        return tuple(result for result in reply.results if isinstance(result, pb.StepResult))


def _work_fraction(local: LocalReplica, leader: QueueLeader, step: pb.GroupStep) -> float:
    """Returns the cost of a step, as a fraction of the work that one command may cause."""
    group = leader.queue.group
    entries = step.entries
    count = step.count + len(entries.ms)  # `ms` has the first half of each id that the step names.
    if step.kind == _Step.KIND_ACK and count > _FEW_RANGES and group is not None:
        ranges = islice(group.pending.ranges(entries.ms, entries.seq), _FEW_RANGES)
        if len(list(ranges)) < _FEW_RANGES:  # Each range is removed as one slice.
            return count / READ_ENTRIES_MAX
    work = count / entries_max(step, len(local.store.machine.queues))
    if group is not None and step.kind != _Step.KIND_ACK:
        is_claiming_read = step.kind == _Step.KIND_READ_NEW and step.HasField("min_idle_ms")
        if is_claiming_read or step.kind in _SCANS:
            work += group.pending.count / _SCANNED_ENTRIES_MAX
        # In a full group, a new consumer replaces another. Each step of the command may add one.
        is_crowded = len(group.consumers) + _COMMAND_STEPS_MAX > SESSIONS_MAX
        if is_crowded and group.consumers.get(step.consumer) is None:
            work += 1 / _REPLACED_CONSUMERS_MAX
    return work


async def _offsets(local: LocalReplica, leader: QueueLeader, entries: pb.EntryColumns) -> list[int]:
    """Returns the log offsets of stream entries. Pending ones need no search of the index."""
    group = leader.queue.group
    ids = list(ids_of(entries))
    pending = filter(None, map(group.pending.get, ids)) if group is not None else ()
    offsets = {entry.id: entry.offset for entry in pending}
    other_ids = [entry_id for entry_id in ids if entry_id not in offsets]
    other_offsets = await index.offsets_of_ids(local.store, other_ids)
    offsets.update(zip(other_ids, other_offsets, strict=True))
    return [offsets[entry_id] for entry_id in ids]


def _add_position(local: LocalReplica, step: pb.GroupStep) -> None:
    """Adds the offset of the group's new cursor, since the state machine cannot read the index."""
    store = local.store
    if not step.HasField("id"):
        step.id.CopyFrom(id_message(index.visible_last_id(store)))
    step.position = index.offset_after(store, id_of(step.id))
    if step.HasField("entries_read"):
        facts = index.facts(store, needs_first_id=False)
        step.entries_read = min(step.entries_read, facts.entries_added)


def entries_max(step: pb.GroupStep, queues: int) -> int:
    """Returns how many stream entries such a step may cover without stalling the replicas."""
    if step.kind == _Step.KIND_READ_NEW and not step.HasField("min_idle_ms"):
        return READ_ENTRIES_MAX
    if step.kind == _Step.KIND_ACK_DELETE:
        return deleted_at_once(queues)
    return STEP_ENTRIES_MAX


def _sets_last_id(step: pb.GroupStep) -> bool:
    return step.kind in _CURSOR_MOVES or (step.kind == _Step.KIND_CLAIM and step.HasField("id"))
