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

from node.base.records.sparse import shrunk
from node.cli.backup import packs, reader
from node.cli.backup.manifest import FileSource, Manifest
from node.partition.commands import ADDRESSED, LogPlace, PositionCommit, TransactionRef
from node.partition.dead_letters import DeadLetterOrigins
from node.partition.imports import RESTORED_QUEUE_NUMBER_MIN, pack_segments
from node.partition.machine import PartitionMachine
from node.partition.mirrors.promotion import has_decision
from node.partition.mirrors.table import Role
from node.partition.queues.idle_marks import IdleMarks
from node.partition.succession import abort_open_transactions, take_ids
from node.partition.transaction_steps import end_transaction
from node.store.metadata.topics.model import NUMBER_MAX, STREAM_PLACEHOLDER
from node.v1 import backup_pb2 as pb
from node.v1 import command_pb2
from node.v1.catalog_pb2 import SUBSCRIPTION_KIND_QUEUE, Subscription
from quorumq.v1.messaging_pb2 import StartPosition

# These describe the old log, and the new partition has its own.
_DROPPED_SEGMENTS = (b"holes", b"import/", b"mirror")
TransactionKey = tuple[int, int]  # the producer id and the number


@dataclass(frozen=True, slots=True)
class Translation:
    """Holds a topic's subscriptions from the backup, and maps old ids to new ones."""

    subscriptions: Sequence[Subscription]
    subscription_ids: Mapping[str, str]
    producer_ids: Mapping[int, int]
    committed: Collection[TransactionKey] = ()  # See `whole_transactions`.

    def of(self, machine: PartitionMachine) -> Translation:
        """Returns this translation, extended by the other subscription ids that a partition uses.

        A standby's partition uses its source's ids. Redriven batches keep them after a promotion.
        """
        rows = [deepcopy(row) for row in self.subscriptions]
        ids = dict(self.subscription_ids)
        is_standby = machine.mirror.role == Role.COPY
        for row in rows:
            if is_standby and row.source_id:
                ids[row.source_id] = ids[row.subscription_id]
                row.subscription_id = row.source_id
        former = machine.mirror.former_ids.items()
        ids.update({stored: ids[known] for stored, known in former if known in ids})
        return Translation(rows, ids, self.producer_ids, self.committed)

    def translate_batches(
        self, machine: PartitionMachine, batches: Iterable[pb.BackupBatch]
    ) -> None:
        """Addresses redriven batches to the new ids of their subscriptions, and cuts out the
        compacted or aborted records whose space had not been freed yet."""
        for batch in batches:
            if batch.features & ADDRESSED:
                columns = command_pb2.Columns.FromString(batch.columns)
                old_id = columns.subscription_id
                columns.subscription_id = self.subscription_ids.get(old_id, old_id)
                batch.columns = columns.SerializeToString()
            if not machine.compacted:
                continue
            if machine.live_offset(batch.base_offset) >= batch.base_offset + batch.record_count:
                batch.batch = b""
            elif removed := machine.compacted.bits(batch.base_offset, batch.record_count):
                batch.batch = shrunk(batch.batch, removed) or batch.batch

    def end_unfinished(self, machine: PartitionMachine, older_below: int = 0) -> None:
        """Completes new subscriptions and undoes open transactions, before records are restored.

        Subscriptions with numbers below `older_below` existed before the partition was added.
        """
        if machine.mirror.role == Role.COPY:
            if older_below:
                # It is the source's number, so all subscriptions count as older, as in a promotion.
                older_below = NUMBER_MAX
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
            if row.name == STREAM_PLACEHOLDER:
                continue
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


def whole_transactions(
    store: FileSource, backup: Manifest, catalog: pb.BackupCatalog
) -> frozenset[TransactionKey]:
    """Returns the open transactions of a standby's backup that a restore commits.

    As in a forced promotion, these are the ones whose commit has reached all copied participants.
    The first topics of `catalog` must be those of the manifest. Raises BackupDamaged.
    """
    decided: dict[TransactionKey, tuple[TransactionRef, tuple[LogPlace, ...]]] = {}
    for _, machine in _copies(store, backup, catalog):
        for key, places in machine.mirror.decisions.items():
            if (unfinished := machine.transactions.open.get(key)) is not None:
                decided[key] = unfinished.ref, places
    if not decided:
        return frozenset()
    for place, machine in _copies(store, backup, catalog):
        for key, (ref, places) in list(decided.items()):
            is_participant = place in ((one.topic_id, one.partition) for one in places)
            if is_participant and not has_decision(machine, ref):
                del decided[key]
    return frozenset(decided)


def _copies(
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
