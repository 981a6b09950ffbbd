"""Adapts a partition from a backup to the cluster that it is restored into.

A restored topic and its subscriptions get new ids, and so may its named producers. Nothing that
was issued to a client before, such as a lease, can then be mistaken for something of the new topic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from node.base.records.sparse import shrunk
from node.partition.commands import ADDRESSED, GroupMark, PositionCommit
from node.partition.dead_letters import DeadLetterOrigins
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN, pack_segments
from node.partition.machine import PartitionMachine
from node.partition.positions import Positions
from node.partition.producers import Producers
from node.partition.queues.rows import Waiting
from node.partition.transaction_steps import abort_transactions
from node.v1 import backup_pb2 as pb
from node.v1 import command_pb2
from node.v1.catalog_pb2 import SUBSCRIPTION_KIND_QUEUE, Subscription
from quorumq.v1.messaging_pb2 import StartPosition

# The old cluster may have issued this many further lease ids and generations after the backup.
_SKIPPED_IDS = 1 << 32
# These describe the old log, and the new partition has its own.
_DROPPED_SEGMENTS = (b"holes", b"import/")


@dataclass(frozen=True, slots=True)
class Translation:
    """Holds a topic's subscriptions from the backup, and maps old ids to new ones."""

    subscriptions: Sequence[Subscription]
    subscription_ids: Mapping[str, str]
    producer_ids: Mapping[int, int]

    def translate_batch(self, batch: pb.BackupBatch) -> None:
        """Addresses a redriven batch to the new id of its subscription."""
        if batch.features & ADDRESSED:
            columns = command_pb2.Columns.FromString(batch.columns)
            old_id = columns.subscription_id
            columns.subscription_id = self.subscription_ids.get(old_id, old_id)
            batch.columns = columns.SerializeToString()

    def end_unfinished(self, machine: PartitionMachine, older_below: int = 0) -> None:
        """Completes new subscriptions and undoes open transactions, before records are restored.

        Subscriptions with numbers below `older_below` existed before the partition was added.
        """
        self._begin_new_subscriptions(machine, older_below)
        for queue in machine.queues:
            # Unlike an abort, this counts no failed attempt.
            for row_id, row in list(queue.prepared.items()):
                queue.prepared.remove(row_id, row, row.bits)
                queue.waiting.add(Waiting(row.base_offset, row.bits, row.history, 0))
        abort_transactions(machine)

    def translate_state(self, machine: PartitionMachine) -> bytes:
        """Returns the state for FinishImport. The machine cannot be used afterwards."""
        self._translate_queues(machine)
        self._translate_positions(machine)
        self._translate_producers(machine)
        # Senders may have been captured earlier, and would reuse numbers that count as repeats.
        machine.origins = DeadLetterOrigins()
        machine.redrives.forget_operation()
        machine.settings.version = 0  # The new topic's settings start again at version 1.
        machine.mark_all_changed()
        return pack_segments(
            (name, data)
            for name, data in machine.freeze().changed_segments()
            if data is not None and not name.startswith(_DROPPED_SEGMENTS)
        )

    def _begin_new_subscriptions(self, machine: PartitionMachine, older_below: int) -> None:
        """Starts the subscriptions that the partition had not opened when it was captured."""
        for number, row in enumerate(self.subscriptions):
            old_id = row.subscription_id
            if machine.queues.get(old_id) is not None or machine.positions.get(old_id) is not None:
                continue
            start = 0 if row.number < older_below else _start_offset(machine, row)
            position = machine.live_offset(start)
            if row.kind == SUBSCRIPTION_KIND_QUEUE:
                machine.queues.open(old_id, position, index=2 * RESTORED_QUEUE_NUMBER_MIN + number)
            else:
                commit = PositionCommit(old_id, position)
                machine.positions.commit(
                    commit, next_offset=machine.next_offset, log_time_ms=machine.log_time_ms
                )

    def _translate_queues(self, machine: PartitionMachine) -> None:
        for queue in list(machine.queues):
            if queue.subscription_id not in self.subscription_ids:
                machine.queues.drop(queue.subscription_id)
        # This also ends all sessions, and their records wait again without a failed attempt.
        machine.queues.skip_ids(_SKIPPED_IDS)
        for number, queue in enumerate(machine.queues, RESTORED_QUEUE_NUMBER_MIN):
            queue.number = number
            queue.subscription_id = self.subscription_ids[queue.subscription_id]

    def _translate_positions(self, machine: PartitionMachine) -> None:
        old, machine.positions = machine.positions.items(), Positions()
        for old_id, known in old:
            if old_id in self.subscription_ids:
                # The epochs of the old cluster's group coordinators mean nothing in the new one.
                mark = GroupMark(0, 0, known.mark.offset) if known.mark else None
                commit = PositionCommit(
                    self.subscription_ids[old_id], known.position, None, known.metadata, mark
                )
                machine.positions.commit(
                    commit, next_offset=machine.next_offset, log_time_ms=known.log_time_ms
                )
        newest = max((known.generation for _, known in old), default=0)
        machine.positions.skip_generations(newest + _SKIPPED_IDS)

    def _translate_producers(self, machine: PartitionMachine) -> None:
        """Drops unnamed producers, whose ids may belong to others in the new cluster."""
        old, machine.producers = machine.producers.items(), Producers()
        for old_id, known in old:
            if old_id in self.producer_ids:
                machine.producers.put(self.producer_ids[old_id], known)


def drop_compacted(machine: PartitionMachine, batches: Iterable[pb.BackupBatch]) -> None:
    """Cuts out the records that were compacted or aborted, but whose space was not yet freed."""
    for batch in batches:
        first, count = batch.base_offset, batch.record_count
        if machine.live_offset(first) >= first + count:
            batch.batch = b""
        elif removed := machine.compacted.bits(first, count):
            batch.batch = shrunk(batch.batch, removed) or batch.batch


def _start_offset(machine: PartitionMachine, row: Subscription) -> int:
    """A start at an earlier time becomes the first record, which skips nothing."""
    start = StartPosition.FromString(row.start)
    match start.WhichOneof("at"):
        case "offset":
            return min(start.offset, machine.stable_offset)
        case "earliest":
            return 0
        case "time_ms" if start.time_ms <= machine.wall_time_ms:
            return 0
    return machine.stable_offset
