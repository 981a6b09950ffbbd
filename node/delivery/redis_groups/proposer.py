"""Combines the steps of one group into ChangeGroup commands. Runs on the partition leader.

One command is in flight at a time, so each window begins at the applied cursor. Steps that arrive
meanwhile share the next command.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from cluster.api import NotLeader
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.redis_groups.window import needs_scheduler, plan_window, stream_facts
from node.log.redis_streams import index
from node.log.redis_streams.batch import deleted_at_once
from node.log.redis_streams.subscribers import add_needed_offset
from node.partition.commands import ChangeGroup, GroupChanged
from node.partition.redis_groups.ids import id_message, id_of, ids_of
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.v1 import pending_pb2 as pb

READ_ENTRIES_MAX = 10_000  # of one command
STEP_ENTRIES_MAX = 2_000  # of one log entry, except for new entries, which are handled in runs

_Step = pb.GroupStep
_Queued = tuple[pb.GroupStep, asyncio.Future[pb.StepResult]]
_COMMAND_STEPS_MAX = 500
_FEW_RUNS = 16
_REFRESH_S = 0.25
_CLAIMS = (_Step.KIND_CLAIM, _Step.KIND_AUTO_CLAIM)
_MOVES = (_Step.KIND_CREATE, _Step.KIND_SET_ID)


class StepProposer:
    """Has a queue of steps, which `run` empties. `on_delivered` gets the number of new entries."""

    def __init__(
        self,
        router: PartitionRouter,
        local: LocalReplica,
        leader: QueueLeader,
        on_delivered: Callable[[int], None],
    ) -> None:
        self._router = router
        self._local = local
        self._leader = leader
        self._on_delivered = on_delivered
        self._queued: deque[_Queued] = deque()

    def add(self, step: pb.GroupStep) -> asyncio.Future[pb.StepResult]:
        result: asyncio.Future[pb.StepResult] = asyncio.get_running_loop().create_future()
        self._queued.append((step, result))
        return result

    async def run(self) -> None:
        """Returns when no step is left."""
        while batch := self._next_batch():
            try:
                results = await self._apply([step for step, _ in batch])
            except Exception as error:  # The router of each caller decides whether to repeat.
                for _, future in batch:
                    if not future.done():
                        future.set_exception(error)
                continue
            for (_, future), result in zip(batch, results, strict=True):
                if not future.done():
                    future.set_result(result)

    def _next_batch(self) -> list[_Queued]:
        batch: list[_Queued] = []
        share = 0.0
        while self._queued and len(batch) < _COMMAND_STEPS_MAX and share < 1:
            step, future = queued = self._queued.popleft()
            if not future.done():
                batch.append(queued)
                share += self._share(step)
                if _sets_last_id(step):  # Later reads need a window at the new position.
                    break
        return batch

    def _share(self, step: pb.GroupStep) -> float:
        """Returns which part of the work of one log entry the step takes."""
        group, entries = self._leader.queue.group, step.entries
        count = step.count + len(entries.ms)
        if step.kind == _Step.KIND_ACK and count > _FEW_RUNS and group is not None:
            runs = islice(group.pending.runs(entries.ms, entries.seq), _FEW_RUNS)
            if len(list(runs)) < _FEW_RUNS:  # Each run is removed as one slice.
                return count / READ_ENTRIES_MAX
        return count / entries_max(step, len(self._local.store.machine.queues))

    async def _offsets(self, entries: pb.EntryColumns) -> list[int]:
        """Searches the index only for the entries that are not pending."""
        group, ids = self._leader.queue.group, list(ids_of(entries))
        pending = filter(None, map(group.pending.get, ids)) if group is not None else ()
        offsets = {entry.id: entry.offset for entry in pending}
        others = [entry_id for entry_id in ids if entry_id not in offsets]
        found = await index.offsets_of_ids(self._local.store, others)
        offsets.update(zip(others, found, strict=True))
        return [offsets[entry_id] for entry_id in ids]

    async def _apply(self, steps: list[pb.GroupStep]) -> tuple[pb.StepResult, ...]:
        leader, store = self._leader, self._local.store
        queue, reads = leader.queue, [s for s in steps if s.kind == _Step.KIND_READ_NEW]
        for step in steps:
            if step.force and step.entries.ms:
                step.entries.offsets[:] = await self._offsets(step.entries)
        if reads and needs_scheduler(leader):
            with suppress(TimeoutError):
                async with asyncio.timeout(_REFRESH_S):
                    await leader.refresh()
        if leader.has_ended or not store.leader_term:
            raise NotLeader("the queue has another leader")
        for step in steps:
            self._resolve(step)
        change = pb.GroupChange(
            subscription_id=queue.subscription_id,
            steps=steps,
            failed_attempts_max=leader.settings().failed_attempts_max,
        )
        if reads:
            change.window.SetInParent()
            plan_window(leader, sum(step.count for step in reads), change.window)
            change.stream.CopyFrom(stream_facts(store))
        if any(step.mode == _Step.MODE_ACKED for step in steps):
            add_needed_offset(self._router, self._local, change)
        if has_moved := steps[-1].kind in _MOVES:
            self._local.moves_back()
        next_row_id, delivered = queue.next_id, queue.delivered_records
        command = ChangeGroup(store.stamp(), change.SerializeToString())
        try:
            reply = await propose(self._local, command)
        except RequestRefused as refused:  # The machine has no other reason to refuse.
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the group was deleted") from refused
        assert isinstance(reply, GroupChanged), f"{reply!r} to a ChangeGroup"
        if has_moved:
            leader.changed()
        elif not leader.is_idle or queue.next_id != next_row_id:
            leader.sync_from_state()
            leader.wake()
        self._on_delivered(queue.delivered_records - delivered)
        return tuple(one for one in reply.results if isinstance(one, pb.StepResult))

    def _resolve(self, step: pb.GroupStep) -> None:
        """Adds what the machine cannot look up."""
        store = self._local.store
        if _sets_last_id(step):
            if not step.HasField("id"):
                step.id.CopyFrom(id_message(index.visible_last_id(store)))
            step.position = index.offset_after(store, id_of(step.id))
            if step.HasField("entries_read"):
                step.entries_read = min(step.entries_read, index.facts(store).entries_added)


def entries_max(step: pb.GroupStep, queues: int) -> int:
    """Returns how many entries of such a step fit into one log entry, so that no replica stalls."""
    if step.kind == _Step.KIND_READ_NEW and not step.HasField("min_idle_ms"):
        return READ_ENTRIES_MAX
    if step.kind == _Step.KIND_ACK_DELETE:
        return deleted_at_once(queues)
    return STEP_ENTRIES_MAX // 2 if step.kind in _CLAIMS else STEP_ENTRIES_MAX


def _sets_last_id(step: pb.GroupStep) -> bool:
    return step.kind in _MOVES or (step.kind == _Step.KIND_CLAIM and step.HasField("id"))
