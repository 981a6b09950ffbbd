"""Makes a partition's replica usable with the records that have survived.

A replica cannot start if its log has a gap, or if its checkpoint lists records that cannot be read
(partition_remains.py). Such a replica gets a new checkpoint that needs nothing of what is lost:

1. The surviving entries are applied to the partition's state machine (partition_replay.py).
2. The offsets of lost records are removed from that machine, as if by compaction.
3. The machine is saved as the new checkpoint.

For example, if the entry with the offsets 12 and 13 is lost, a consumer then reads 11 and 14. The
other records keep their offsets, so stored positions and acknowledgements still apply to them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from node.partition.accounts.account import Cause
from node.partition.accounts.balance import start_missing_accounts
from node.partition.cleanup.compacted import CHUNK_OFFSETS, CompactedOffsets
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.partition.offset_bits import range_bits, ranges_of
from node.partition.redis_streams.expiry import Expiry
from node.partition.redis_streams.removal import Range, removable_ranges, remove_ranges
from node.partition.transaction_steps import end_transaction
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import Subscription
from node.store.salvage.mirrors import SALVAGED_LINEAGE
from node.store.salvage.partition_remains import (
    StoredPartition,
    missing_records,
    restored,
    unindexed,
)
from node.store.salvage.partition_replay import Replay
from node.store.salvage.replica import StoredReplica
from node.store.storage.record_index import RecordIndex


@dataclass(slots=True)
class PartitionLoss:
    """What a rebuilt replica has lost. `lost_entries` ranks it against other salvaged replicas."""

    is_empty: bool = False
    lost_entries: int = 0
    lost_offsets: list[Range] = field(default_factory=list)
    repeats_deliveries: bool = False  # Its log had a gap, so acknowledgements may be lost.
    guessed_offsets: list[Range] = field(default_factory=list)
    has_guessed_outcomes: bool = False  # Records of aborted transactions may have reappeared.
    may_lack_end: bool = False  # Entries may have followed the last surviving one.
    open_transactions: int = 0


def salvage_partition(
    stored: StoredPartition,
    *,
    replica_id: int,
    machine_version: int,
    queues: Iterable[Subscription],
) -> PartitionLoss:
    """Rebuilds a replica that is not whole. `queues` has its queue subscriptions."""
    index = stored.new_index()
    replay = _prepare_replay(stored, index, machine_version)
    replay.run_to_end()
    machine = replay.machine
    loss = PartitionLoss(
        lost_entries=replay.lost_entries,
        repeats_deliveries=replay.has_gap,
        guessed_offsets=replay.guessed_offsets,
        has_guessed_outcomes=replay.has_guessed_outcomes,
    )
    if loss.repeats_deliveries:
        _repeat_removals(stored, machine, loss.guessed_offsets)
    for queue in queues:
        machine.queues.open(id_in(machine, queue), machine.live_offset(0), None, index=0)
    start_missing_accounts(machine)
    _remove_lost_records(stored, machine, index, loss)
    if machine.mirror.role == Role.COPY and (loss.repeats_deliveries or loss.lost_offsets):
        machine.mirror.lineage = SALVAGED_LINEAGE
    if isinstance(stored, StoredReplica):  # A shared group reports this for all its instances.
        loss.may_lack_end = not 0 < stored.recorded_last_index <= machine.applied_index
    if loss.repeats_deliveries or loss.may_lack_end:
        loss.open_transactions = len(machine.transactions.open)
    if not machine.applied_index:
        loss.is_empty = True
        loss.lost_entries = 1
        machine.skip(1)
    first = index.find(machine.live_offset(machine.local_offset))
    machine.mark_all_changed()
    live_index = machine.applied_index + 1 if first is None else first.entry_index
    stored.rewrite(machine.freeze(), live_index, replica_id)
    return loss


def _prepare_replay(stored: StoredPartition, index: RecordIndex, machine_version: int) -> Replay:
    """Returns a replay that has reached the checkpoint, or is at the start if there is none."""
    replay = Replay(stored, restored(stored, machine_version), index)
    saved = replay.machine
    if stored.checkpoint is None or not any(unindexed(saved, index)):
        return replay
    # The checkpoint has records without index rows, which only their entries can restore.
    history = Replay(stored, PartitionMachine(machine_version), index)
    history.run_to_checkpoint(stored.checkpoint, saved)
    if not history.guessed_offsets:
        # The index has the right rows again, and the checkpoint covers any gap in its history.
        # A new replay also sees the remote segments that `history` has restored.
        return Replay(stored, saved, index)
    # The checkpoint's acknowledgements would not match guessed offsets, so it is given up. Only its
    # expiry deadline is kept, because the renewals have left the log.
    expiry = Expiry()
    expiry.change(saved.entries.expiry.committed_ms, 0)
    history.machine.entries.expiry = expiry
    return history


def _repeat_removals(
    stored: StoredPartition, machine: PartitionMachine, spared: list[Range]
) -> None:
    """Removes again what the remains of a checkpoint list as aborted, compacted or deleted, except
    for the offsets in `spared`."""
    for name, data in stored.surviving_segments(b"compacted/"):
        removed = CompactedOffsets()
        removed.restore(name, data)
        for first, end in removed.changed_ranges(0, 0):
            for base in range(first, min(end, machine.stable_offset), CHUNK_OFFSETS):
                bits = removed.bits(base, min(CHUNK_OFFSETS, machine.stable_offset - base))
                bits = _without_ranges(bits, base, spared)
                remove_ranges(machine, list(ranges_of(base, bits)), Cause.COMPACTION)


def _without_ranges(bits: int, base: int, ranges: list[Range]) -> int:
    """Clears ranges of offsets in the bitmap of the chunk that begins at the offset `base`."""
    for low, high in ranges:
        low = max(low, base)
        if low < min(high, base + CHUNK_OFFSETS):
            bits &= ~range_bits(low - base, high - low)
    return bits


def _remove_lost_records(
    stored: StoredPartition, machine: PartitionMachine, index: RecordIndex, loss: PartitionLoss
) -> None:
    """Removes the unreadable records from the machine and the index, and notes them in `loss`."""
    ranges = sorted(missing_records(stored, machine, index))
    aborted = _abort_transactions_below(machine, ranges[-1][1]) if ranges else []
    for first, end in sorted([*removable_ranges(machine, ranges), *aborted]):
        if loss.lost_offsets and loss.lost_offsets[-1][1] == first:
            first, _ = loss.lost_offsets.pop()
        loss.lost_offsets.append((first, end))
    loss.lost_entries = max(loss.lost_entries, len(ranges))
    remove_ranges(machine, ranges, Cause.DAMAGE)
    batch = stored.engine.new_batch()
    for row in index.rows(0):
        is_remote = row.base_offset < machine.remote.end_offset
        if is_remote or not machine.stored_bits(row.base_offset, row.record_count):
            index.delete_rows(batch, [row])
    stored.engine.write(batch)


def _abort_transactions_below(machine: PartitionMachine, offset: int) -> list[Range]:
    """Makes the records below the offset stable, since only those can be removed. Returns the
    aborted records, which count as lost because their coordinator may have decided to commit."""
    aborted = list[Range]()
    while machine.stable_offset < offset and (blocking := machine.transactions.blocking()):
        aborted += ((first, end) for first, end, _ in blocking.ranges())
        end_transaction(machine, blocking.ref, is_committed=False)
    return aborted
