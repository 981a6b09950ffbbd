"""Adapts a partition from a backup to the cluster that it is restored into.

A restored topic and its subscriptions get new ids, and so may its named producers. Unnamed
producers are dropped, because their ids may belong to others in the new cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass

from node.base.records.sparse import shrunk
from node.cli.backup.decisions import TransactionKey
from node.partition.commands import ADDRESSED, PositionCommit
from node.partition.dead_letters import DeadLetterOrigins
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN, pack_segments
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.partition.queues.idle_marks import IdleMarks
from node.partition.succession import abort_open_transactions, take_ids
from node.partition.transaction_steps import end_transaction
from node.store.metadata.topics.model import NUMBER_MAX
from node.v1 import backup_pb2 as pb
from node.v1 import command_pb2
from node.v1.catalog_pb2 import SUBSCRIPTION_KIND_QUEUE, Subscription
from quorumq.v1.messaging_pb2 import StartPosition

# These describe the old log, and the new partition has its own.
_DROPPED_SEGMENTS = (b"holes", b"import/", b"mirror")


@dataclass(frozen=True, slots=True)
class Translation:
    """Holds a topic's subscriptions from the backup, and maps old ids to new ones."""

    subscriptions: Sequence[Subscription]
    subscription_ids: Mapping[str, str]
    producer_ids: Mapping[int, int]
    committed: Collection[TransactionKey] = ()  # See decisions.py.

    def of(self, machine: PartitionMachine) -> Translation:
        """Returns the translation of the ids in one partition. Those of a standby are its source's,
        and redriven batches keep them after a promotion."""
        rows, ids = [deepcopy(row) for row in self.subscriptions], dict(self.subscription_ids)
        for row in rows if machine.mirror.role == Role.COPY else ():
            if row.source_id:
                ids[row.source_id], row.subscription_id = ids[row.subscription_id], row.source_id
        former = machine.mirror.former_ids.items()
        ids.update({stored: ids[known] for stored, known in former if known in ids})
        return Translation(rows, ids, self.producer_ids, self.committed)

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
        if machine.mirror.role == Role.COPY:
            # That number is the source's, so all count as older, as they do in a promotion.
            older_below = older_below and NUMBER_MAX
            for key, unfinished in list(machine.transactions.open.items()):
                if key in self.committed:
                    end_transaction(machine, unfinished.ref, True)
        self._begin_new_subscriptions(machine, older_below)
        abort_open_transactions(machine)

    def translate_state(self, machine: PartitionMachine) -> bytes:
        """Returns the state for FinishImport. The machine cannot be used afterwards."""
        take_ids(machine, self.subscription_ids, self.producer_ids)
        # Senders may have been captured earlier, and would reuse numbers that count as repeats.
        machine.origins = DeadLetterOrigins()
        machine.idle_marks = IdleMarks()  # A restored queue gets its whole idle period.
        segments = machine.whole_state()
        return pack_segments(one for one in segments if not one[0].startswith(_DROPPED_SEGMENTS))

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
