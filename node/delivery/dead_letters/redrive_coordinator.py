"""Runs redrive operations. The leader of a dead-letter topic's partition 0 asks the leader of each
partition in turn to move its next dead letters (redriver.py).

The coordinator needs no durable state. Each partition logs how many records an operation has moved,
and each request states its limit as a total. A successor can thus start again at the first
partition without moving too many.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from cluster.controller import commands as c
from cluster.controller.model import Operation, OperationKind, OperationState
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, reason_of
from node.delivery.dead_letters.letters import retry_after_s
from node.delivery.dead_letters.redriver import Redriver
from node.delivery.dead_letters.selection import (
    decode_arguments,
    names_records,
    selected_offsets,
    task_of,
)
from node.log.events.service import EventLog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.events.model import StoredEvent
from node.store.metadata.events.names import topic_resource
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.v1 import consume_pb2 as pb
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2

logger = logging.getLogger(__name__)

_POLL_S = 0.25
_REPORT_S = 1.0  # Each report costs an entry in the controller's log.
_ASK_TIMEOUT_S = 10.0
_STEP_RECORDS = 1_000
_NONE_MOVED = (
    "Nothing was moved, because no unsettled dead letter matches. A redrive skips those that were"
    " acknowledged or deleted in the dead-letter queue, or already redriven or purged."
)
_OTHERS_STAY = (
    "It also skips messages that no queue has given up, such as those of an SNS subscription's"
    " RedrivePolicy. `quorumq dlq redrive` moves these with --unsettled-in and --to."
)
_NONE_WAITING = (
    "Nothing was moved, because no waiting message matches. It may have been processed, given up,"
    " cancelled, or already moved or replaced."
)
_NOT_REPLACED = (
    "The body was not replaced, because the message does not wait in the queue. It may have been"
    " processed, cancelled, moved or replaced. `quorumq dlq redrive --value-file` corrects a dead"
    " letter."
)
_NONE_DELETED = (
    "Nothing was deleted, because no stored dead letter matches. A redrive, a purge or retention"
    " may have removed them, or they may follow the records of an open transaction."
)

# This takes the dead-letter topic and the operation's arguments, and raises RequestRefused if the
# operation's author may no longer do that.
AdmitRedrive = Callable[[str, bytes], None]


@dataclass(slots=True)
class _Progress:
    """Counts the records that an operation has moved, or would move in a dry run."""

    wanted: admin.RedriveRequest
    in_earlier_partitions: int = 0
    in_partition: int = 0  # the current one
    stuck_records: int = 0  # dead letters that cannot be moved
    stuck: errors_pb2.Error | None = None  # the reason for the first of them
    status: str = ""
    reported_at: float = 0.0

    @property
    def count(self) -> int:
        return self.in_earlier_partitions + self.in_partition

    def add_step(self, answer: pb.RedriveStepResponse) -> None:
        if self.wanted.dry_run:
            self.in_partition += answer.count
        else:
            self.in_partition = answer.count
        self.stuck_records += answer.stuck_records
        if answer.HasField("stuck_error"):
            self.stuck = self.stuck or answer.stuck_error

    def final_message(self) -> str:
        if self.wanted.moves_backlog and self.wanted.HasField("value"):
            return self._message_of_replacement()
        if self.wanted.moves_backlog:
            return self._message_of_move()
        if self.stuck is not None:
            return f"{self.stuck_records} dead letters stay where they are: {self.stuck.message}"
        if self.count:
            return ""
        if self.wanted.discard:
            return _NONE_DELETED
        return _NONE_MOVED if self.wanted.subscription else f"{_NONE_MOVED} {_OTHERS_STAY}"

    def _message_of_replacement(self) -> str:
        if self.stuck is not None:
            return f"The body was not replaced: {self.stuck.message}"
        return "" if self.count else _NOT_REPLACED

    def _message_of_move(self) -> str:
        if self.stuck is not None:
            return f"{self.count} moved, and other messages stay: {self.stuck.message}"
        if not self.count:
            return _NONE_WAITING
        named = len({(one.partition, one.offset) for one in self.wanted.selection.records})
        missing = named - self.count
        return f"{missing} of the {named} named messages were not moved." if missing > 0 else ""


@dataclass(eq=False)
class RedriveCoordinator:
    """Runs the redrive operations of the dead-letter topics whose partition 0 this node leads."""

    router: PartitionRouter
    access: CatalogAccess
    redriver: Redriver
    events: EventLog
    admit: AdmitRedrive
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._redrives = KeyedTasks(self.tasks, "redrive")
        self.tasks.start(self._watch(), name="redrive operations")

    async def _watch(self) -> None:
        seen_version = 0
        redrives: list[Operation] = []
        async for _ in every(_POLL_S):
            catalog = self.access.catalog
            if catalog.version != seen_version:
                seen_version = catalog.version
                running = catalog.running_operations()
                redrives = [
                    operation for operation in running if operation.kind == OperationKind.REDRIVE
                ]
            for operation in redrives:
                topic = catalog.topic(operation.owner)
                if topic and self._is_mine(operation, topic):
                    self._redrives.start(operation.operation_id, self._run, operation, topic)

    def _is_mine(self, operation: Operation, topic: Topic) -> bool:
        """Returns whether the operation is still running, and this node coordinates it."""
        current = self.access.catalog.operation(operation.operation_id)
        is_running = current is not None and current.state == OperationState.RUNNING
        is_active = is_running and not self.access.catalog.is_passive(topic.number)
        return is_active and self.router.led_here(topic.group_ids[0]) is not None

    async def _run(self, operation: Operation, topic: Topic) -> None:
        wanted = decode_arguments(operation.arguments)
        progress = _Progress(wanted)
        try:
            for partition, group_id in enumerate(topic.group_ids):
                if selected_offsets(wanted, partition) == []:
                    continue
                if not await self._drain(operation, topic, group_id, progress):
                    return
                progress.in_earlier_partitions = progress.count
                progress.in_partition = 0
            message = progress.final_message()
            if names_records(wanted) and not (progress.count or progress.stuck):
                progress.stuck = RequestRefused("RECORD_NOT_FOUND", message).error
            await self._end(operation, progress, message)
        except RequestRefused as refused:  # The controller has failed, so a leader starts over.
            logger.info("redrive %s goes on later: %s", operation.operation_id, refused)

    async def _drain(
        self, operation: Operation, topic: Topic, group_id: int, progress: _Progress
    ) -> bool:
        """Moves all matching letters of a partition. Returns False if this node must stop first."""
        loop = asyncio.get_running_loop()
        wanted = progress.wanted
        rate = wanted.records_per_s_max
        partition_max = wanted.max_records - progress.in_earlier_partitions
        position = 0
        failures = 0
        is_done = False
        step = self.redriver.step
        while not is_done and (partition_max > progress.in_partition or not wanted.max_records):
            if not self._is_mine(operation, topic):
                return False
            present = self.access.catalog.topic(topic.number) or topic  # It may have been renamed.
            try:
                self.admit(present.name, operation.arguments)
            except RequestRefused as refused:
                progress.stuck = refused.error
                text = f"the remaining records stay where they are: {refused.error.message}"
                await self._end(operation, progress, text)
                return False
            began_at = loop.time()
            before = progress.in_partition
            count = min(_STEP_RECORDS, rate or _STEP_RECORDS)
            if wanted.max_records:
                count = min(count, partition_max - progress.in_partition)
            # The counts of a real step are totals for the partition. A dry run logs nothing, so
            # its counts cover only this step.
            request = pb.RedriveStepRequest(
                operation=operation.number,
                wanted=operation.arguments,
                from_offset=position,
                count_max=count if wanted.dry_run else progress.in_partition + count,
            )
            try:
                answer = await self.router.ask(group_id, step, request, Deadline(_ASK_TIMEOUT_S))
            except RequestRefused as refused:
                failures += 1
                progress.status = f"waits: {refused}"
                await self._report(operation, progress)
                await asyncio.sleep(retry_after_s(failures))
                continue
            failures = 0
            is_search = wanted.filter and not answer.has_ended
            progress.status = f"searches from offset {answer.next_offset}" if is_search else ""
            position = answer.next_offset
            is_done = answer.has_ended
            progress.add_step(answer)
            await self._report(operation, progress)
            if rate and not wanted.dry_run:
                moved = min(
                    progress.in_partition - before, count
                )  # It may include a predecessor's moves.
                await asyncio.sleep(moved / rate - (loop.time() - began_at))
        return True

    async def _report(
        self, operation: Operation, progress: _Progress, *, is_last: bool = False
    ) -> None:
        now = asyncio.get_running_loop().time()
        if is_last or now >= progress.reported_at + _REPORT_S:
            progress.reported_at = now
            is_complete = is_last and progress.stuck is None
            update = c.UpdateOperation(
                operation_id=operation.operation_id,
                steps_done=progress.count,
                steps_total=progress.count
                if is_complete
                else max(operation.steps_total, progress.count),
                progress=progress.status[:200],
            )
            await self.access.command(lambda: update, c.Done, Deadline(_ASK_TIMEOUT_S))

    async def _end(self, operation: Operation, progress: _Progress, message: str) -> None:
        """Finishes the operation, as failed if any letters are stuck, and records an event."""
        await self._report(operation, progress, is_last=True)
        finish = c.FinishOperation(
            operation_id=operation.operation_id,
            state=OperationState.SUCCEEDED if progress.stuck is None else OperationState.FAILED,
            reason="" if progress.stuck is None else reason_of(progress.stuck),
            message=message,
        )
        await self.access.command(lambda: finish, c.Done, Deadline(_ASK_TIMEOUT_S))
        if not progress.wanted.dry_run:
            self._log_end(operation, progress, message)

    def _log_end(self, operation: Operation, progress: _Progress, message: str) -> None:
        wanted = progress.wanted
        outcome = "has succeeded" if progress.stuck is None else "has failed"
        detail = f"operation {operation.operation_id} {outcome}, which was to {task_of(wanted)}"
        if progress.stuck is not None:
            detail += f": {message}"
        name = "PurgeDeadLetters" if wanted.discard else "Redrive"
        resource = topic_resource(operation.owner_name)
        self.events.add(StoredEvent(name, resource, messages=progress.count, detail=detail))
