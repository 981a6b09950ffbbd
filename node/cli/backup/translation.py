"""Adapts a partition from a backup to the cluster that it is restored into.

A restored topic and its subscriptions get new ids, and so may its named producers. Unnamed
producers are dropped, because their ids may belong to others in the new cluster.

A backup may come from a *standby*, whose partitions a mirror copies from a source cluster
(Role.COPY). Restoring such a partition also promotes it to an ordinary one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass

from node.base.records.sparse import erased
from node.cli.backup import packs, reader
from node.cli.backup.manifest import FileSource, Manifest
from node.partition.commands import ADDRESSED, LogPlace, PositionCommit, TransactionRef
from node.partition.dead_letters import DeadLetterOrigins
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN, pack_segments
from node.partition.machine import PartitionMachine
from node.partition.mirrors.promotion import has_decision
from node.partition.mirrors.table import Role
from node.partition.mirrors.undoing import undo
from node.partition.queues.idle_marks import IdleMarks
from node.partition.succession import abort_open_transactions, take_ids
from node.partition.transaction_steps import end_transaction
from node.store.metadata.topics.model import NUMBER_MAX, STREAM_PLACEHOLDER
from node.v1 import backup_pb2 as pb
from node.v1 import command_pb2
from node.v1.catalog_pb2 import SUBSCRIPTION_KIND_QUEUE, Subscription
from quorumq.v1.messaging_pb2 import StartPosition

# A state is a list of named segments. These describe the old log, which is not restored.
_DROPPED_SEGMENTS = (b"holes", b"import/", b"mirror")
# Queues that are opened here need numbers above those of all others, even of queues that have been
# restored before. `take_ids` then renumbers them all.
_NEW_QUEUE_NUMBER_MIN = 2 * RESTORED_QUEUE_NUMBER_MIN

TransactionKey = tuple[int, int]  # The producer's id and the transaction's number.


@dataclass(frozen=True, slots=True)
class Translation:
    """Holds a topic's subscriptions from the backup, and maps old ids to new ones.

    For each partition, upload.py calls the four public methods in the order of their definition.
    Their `machine` is the partition's state, as loaded from the backup.
    """

    subscriptions: Sequence[Subscription]
    subscription_ids: Mapping[str, str]
    producer_ids: Mapping[int, int]
    committed: Collection[TransactionKey] = ()  # Open transactions that the restore commits.

    def for_partition(self, machine: PartitionMachine) -> Translation:
        """Returns this translation, extended by the other subscription ids that a partition uses.

        A standby's partition uses its source's ids. A batch of redriven dead letters names the
        subscription that it is for, and keeps the source's id even after a promotion.
        """
        rows = [deepcopy(row) for row in self.subscriptions]
        ids = dict(self.subscription_ids)
        is_standby = machine.mirror.role == Role.COPY
        for row in rows:
            if is_standby and row.source_id:
                ids[row.source_id] = ids[row.subscription_id]
                row.subscription_id = row.source_id
        former_ids = machine.mirror.former_ids.items()
        ids.update({former: ids[present] for former, present in former_ids if present in ids})
        return Translation(rows, ids, self.producer_ids, self.committed)

    def end_unfinished(self, machine: PartitionMachine, first_later_subscription: int = 0) -> None:
        """Starts new subscriptions and ends open transactions, before records are restored.

        If the partition was added to an existing topic, `first_later_subscription` is the number
        that the next subscription got. Those with lower numbers must read the whole partition.
        """
        if machine.mirror.role == Role.COPY:
            if first_later_subscription:
                # It is the source's number, so all subscriptions count as older, as in a promotion.
                first_later_subscription = NUMBER_MAX
            for key, transaction in list(machine.transactions.open.items()):
                if key in self.committed:
                    end_transaction(machine, transaction.ref, True)
            undo(machine)
        self._begin_new_subscriptions(machine, first_later_subscription)
        abort_open_transactions(machine)

    def translate_batches(
        self, machine: PartitionMachine, batches: Iterable[pb.BackupBatch]
    ) -> None:
        """Addresses redriven batches to the new ids of their subscriptions, and cuts out the
        records that were compacted or aborted after their batch had been copied."""
        for batch in batches:
            if batch.features & ADDRESSED:
                columns = command_pb2.Columns.FromString(batch.columns)
                old_id = columns.subscription_id
                columns.subscription_id = self.subscription_ids.get(old_id, old_id)
                batch.columns = columns.SerializeToString()
            if machine.compacted:
                count = batch.record_count
                removed = machine.compacted.bits(batch.base_offset, count)
                batch.batch = erased(batch.batch, count, removed)

    def translate_state(self, machine: PartitionMachine) -> bytes:
        """Returns the state for FinishImport. The machine cannot be used afterwards."""
        take_ids(machine, self.subscription_ids, self.producer_ids)
        # `origins` detects repeated dead letters by their numbers. A sender that was copied earlier
        # than this partition uses some numbers again, for letters that must not be dropped.
        machine.origins = DeadLetterOrigins()
        machine.idle_marks = IdleMarks()  # A restored queue gets its whole idle period.
        segments = machine.whole_state()
        return pack_segments(
            (name, data) for name, data in segments if not name.startswith(_DROPPED_SEGMENTS)
        )

    def _begin_new_subscriptions(
        self, machine: PartitionMachine, first_later_subscription: int
    ) -> None:
        """Starts the subscriptions that the partition had not opened when it was captured."""
        for number, row in enumerate(self.subscriptions):
            if row.name == STREAM_PLACEHOLDER:
                continue
            old_id = row.subscription_id
            if machine.queues.get(old_id) is not None or machine.positions.get(old_id) is not None:
                continue
            start = 0 if row.number < first_later_subscription else _start_offset(machine, row)
            position = machine.live_offset(start)
            if row.kind == SUBSCRIPTION_KIND_QUEUE:
                machine.queues.open(old_id, position, index=_NEW_QUEUE_NUMBER_MIN + number)
            else:
                commit = PositionCommit(old_id, position)
                machine.positions.commit(
                    commit, next_offset=machine.next_offset, log_time_ms=machine.log_time_ms
                )


def _start_offset(machine: PartitionMachine, row: Subscription) -> int:
    """Returns where a subscription starts. A time in the past gives 0, which skips no record."""
    start = StartPosition.FromString(row.start)
    match start.WhichOneof("at"):
        case "offset":
            return min(start.offset, machine.stable_offset)
        case "earliest":
            return 0
        case "time_ms" if start.time_ms <= machine.wall_time_ms:
            return 0
    return machine.stable_offset


def whole_transactions(
    store: FileSource, backup: Manifest, catalog: pb.BackupCatalog
) -> frozenset[TransactionKey]:
    """Returns the open transactions of a standby's backup that a restore commits.

    As in a forced promotion, these are the ones whose commit has reached all copied participants.
    The first topics of `catalog` must be those of the manifest. Raises BackupDamaged.
    """
    # First collect the open transactions that some partition knows will commit.
    decided: dict[TransactionKey, tuple[TransactionRef, tuple[LogPlace, ...]]] = {}
    for _, machine in _mirrored_partitions(store, backup, catalog):
        for key, participants in machine.mirror.decisions.items():
            transaction = machine.transactions.open.get(key)
            if transaction is not None:
                decided[key] = transaction.ref, participants
    if not decided:
        return frozenset()
    # Then drop those with a participant that the decision has not reached.
    for source, machine in _mirrored_partitions(store, backup, catalog):
        for key, (ref, participants) in list(decided.items()):
            is_participant = source in ((place.topic_id, place.partition) for place in participants)
            if is_participant and not has_decision(machine, ref):
                del decided[key]
    return frozenset(decided)


def _mirrored_partitions(
    store: FileSource, backup: Manifest, catalog: pb.BackupCatalog
) -> Iterator[tuple[tuple[str, int], PartitionMachine]]:
    """Yields the partitions of mirrors, each with its topic id and its number at the source."""
    for files, row in zip(backup.topics, catalog.topics, strict=False):
        if not row.mirror:
            continue
        for number, partition in enumerate(files.partitions):
            yield (row.source_id, number), reader.read_state(store, partition)
    for pack in backup.packs or ():
        if any(row.mirror for row in packs.read_rows(store, pack).topics):
            for packed in packs.read_pack(store, pack):
                if packed.topic.mirror:
                    yield (packed.topic.source_id, 0), reader.parse_state(packed.instance.state)
