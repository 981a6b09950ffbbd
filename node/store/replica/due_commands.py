"""Builds the commands with which a leader removes old records, producers and subscriptions.

node/log/maintenance.py calls these functions periodically and proposes what they return. Each call
examines a bounded part of the state, and `PartitionStore.scans` records where the next continues.

A partition remembers its producers in order to detect repeated batches. Only *nameless* producers
are forgotten, because the next process of a named one resumes from its state. They *expire* after
an idle time, or are *evicted* sooner to make room in a nearly full table.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf

from node.base.work.pace import paced, pause_if_due
from node.partition.buckets import SUBSCRIPTION_BUCKETS
from node.partition.cleanup.due_trims import BatchDue, DueTrims, RetentionRules
from node.partition.commands import (
    EXPIRE_PRODUCERS_MAX,
    PRODUCERS_MAX,
    Compact,
    DropPositions,
    ExpireProducers,
    Trim,
)
from node.partition.offset_bits import BLOCK_OFFSETS, by_block
from node.store.replica.rows import batch_due
from node.store.replica.store import PartitionStore

# Near the limit on producers, idle ones expire after this shorter time, or are evicted sooner.
_CROWDED_EXPIRY_MS = 3_600_000
_CROWDED_PRODUCERS = PRODUCERS_MAX * 9 // 10
_BUCKETS_PER_SCAN = 16
_SCANNED_PRODUCERS_MAX = 256


# --- records -------------------------------------------------------------------------------------


def due_trim(
    store: PartitionStore,
    *,
    retention_ms: int,
    retention_bytes: int,
    consumed_by: Sequence[str] = (),
    kept_for: Sequence[str] = (),
) -> Trim | None:
    """Returns the trim that is due. It reads a bounded part of the index. Raises CorruptRow.

    Records go when they exceed the age or size limit (0 for none), or when all subscriptions in
    `consumed_by` are done with them. The age limit spares what those in `kept_for` still need.
    """
    cutoff_ms = store.confirmed_ms() - retention_ms if retention_ms > 0 else None
    rules = _effective(store, RetentionRules(cutoff_ms, retention_bytes, consumed_by, kept_for))
    if store.scans.trims is None:
        store.scans.trims = DueTrims(partial(_due_times, store))
    trims = store.scans.trims
    trim = trims.next(store.machine, store.stamp(), store.locate_batch, rules)
    if store.remote is not None:
        # Offloaded records are trimmed by whole blocks, until `refine` has fetched the index rows
        # of the block in which a limit lies.
        start_bytes = store.machine.stored_bytes_ever - rules.bytes_max if rules.bytes_max else 0
        now_ms = store.clock.node_clock.monotonic_ms()
        store.remote.refine(trims.expired_end, cutoff_ms, start_bytes, now_ms)
    return trim


async def count_due_records(store: PartitionStore, rules: RetentionRules, first: int = 0) -> int:
    """Counts the records from the offset `first` on that retention would remove under these rules.
    It reads the index rows of all batches that are too old. Raises CorruptRow."""
    trims = DueTrims(partial(_due_times, store))
    rules = _effective(store, rules)
    expiry = trims.expiry(store.machine, store.locate_batch, rules)
    while trims.is_partial:
        await pause_if_due()
        expiry = trims.expiry(store.machine, store.locate_batch, rules)
    machine = store.machine
    count = machine.count_records(first, expiry.first_offset)
    end = min(expiry.removable.end, machine.stable_offset)
    async for number, bits in paced(by_block(max(first, expiry.first_offset), end)):
        if bits := bits & machine.stored_bits(number * BLOCK_OFFSETS, BLOCK_OFFSETS):
            count += (bits & expiry.removable.block(number)).bit_count()
    return count


def _effective(store: PartitionStore, rules: RetentionRules) -> RetentionRules:
    """Drops a size limit that the partition meets. Once single records have been removed, its
    total is more accurate than the sizes of its batches."""
    if rules.bytes_max and store.machine.compacted and store.stored_bytes() <= rules.bytes_max:
        return rules._replace(bytes_max=0)
    return rules


def _due_times(store: PartitionStore, offset: int, cutoff_ms: int) -> Iterator[BatchDue]:
    """Yields the delivery times of the batches from `offset` on, first remote and then local."""
    if store.remote is not None:
        yield from store.remote.due_times(offset, cutoff_ms)
    for row in store.live_rows(max(offset, store.machine.remote.end_offset)):
        yield batch_due(row, cutoff_ms)


def due_compactions(store: PartitionStore) -> Sequence[Compact]:
    """Returns the single records that the last `due_trim` has found, to propose after it."""
    trims = store.scans.trims
    return () if trims is None else trims.compactions


def has_more_compactions(store: PartitionStore) -> bool:
    """Returns whether the next `due_trim` may find single records, even if nothing changes."""
    trims = store.scans.trims
    return trims is not None and trims.has_more


def is_trim_partial(store: PartitionStore) -> bool:
    """Returns whether the last `due_trim` ran out of budget, so that another would find more."""
    trims = store.scans.trims
    return trims is not None and trims.is_partial


def is_trim_exhausted(store: PartitionStore) -> bool:
    """Returns whether `due_trim` will find nothing until the state changes or a batch expires."""
    trims = store.scans.trims
    return trims is not None and trims.is_exhausted and store.remote is None


def time_to_retention_ms(store: PartitionStore, retention_ms: int) -> float:
    """Returns the time until the oldest record exceeds the age limit, which is negative if it
    already does. Call it after `due_trim`. Raises CorruptRow."""
    trims = store.scans.trims or DueTrims(partial(_due_times, store))
    oldest_ms = trims.oldest_time_ms(store.machine, store.locate_batch)
    return oldest_ms + retention_ms - store.confirmed_ms()


# --- producers -----------------------------------------------------------------------------------


def due_expiry(store: PartitionStore, is_nameless: Callable[[int], bool]) -> ExpireProducers | None:
    """Returns a command to expire the idle nameless producers in the next buckets of the table."""
    producers = store.machine.producers
    if producers.is_empty:
        return None
    stamp = store.stamp()
    expiry_ms = store.machine.settings.producer_expiry_ms
    if producers.count > _CROWDED_PRODUCERS:
        expiry_ms = min(expiry_ms, _CROWDED_EXPIRY_MS)
    due: list[int] = []
    for bucket in _next_buckets(store.scans.producer_buckets, producers.bucket_count):
        due += filter(is_nameless, producers.idle_in(bucket, stamp.log_time_ms - expiry_ms))
    due = due[:EXPIRE_PRODUCERS_MAX]
    return ExpireProducers(stamp, tuple(due), expiry_ms) if due else None


def time_to_expiry_ms(store: PartitionStore) -> float:
    """Returns a time within which `due_expiry` finds nothing, unless the state changes. It is 0
    for a large table, whose scan would take long."""
    producers = store.machine.producers
    if producers.count > min(_SCANNED_PRODUCERS_MAX, _CROWDED_PRODUCERS):
        return 0
    oldest_ms = min((producer.log_time_ms for _, producer in producers.items()), default=inf)
    return oldest_ms + store.machine.settings.producer_expiry_ms - store.stamp().log_time_ms


def excess_producers(store: PartitionStore) -> int:
    """Returns how many producers must be evicted to restore the usual room for new ones."""
    return max(0, store.machine.producers.count - _CROWDED_PRODUCERS)


def due_eviction(
    store: PartitionStore, is_nameless: Callable[[int], bool], count: int
) -> ExpireProducers | None:
    """Returns a command to evict up to `count` nameless producers without an open transaction.
    Each call scans a sixteenth of the table."""
    producers = store.machine.producers
    stamp = store.stamp()
    evictable: list[tuple[bool, int, int]] = []  # (risks a duplicate, last use, producer id)
    for bucket in _next_buckets(store.scans.producer_buckets, producers.bucket_count):
        evictable += producers.evictable_in(bucket, stamp.log_time_ms)
    in_transaction = {producer_id for producer_id, _ in store.machine.transactions.open}
    candidates = (
        (producer_id, used_at_ms)
        for _, used_at_ms, producer_id in sorted(evictable)
        if producer_id not in in_transaction and is_nameless(producer_id)
    )
    due = list(itertools.islice(candidates, min(count, EXPIRE_PRODUCERS_MAX)))
    if not due:
        return None
    producer_ids = tuple(producer_id for producer_id, _ in due)
    last_used_at_ms = max(used_at_ms for _, used_at_ms in due)
    idle_ms = stamp.log_time_ms - last_used_at_ms  # All of them have been idle for this long.
    return ExpireProducers(stamp, producer_ids, idle_ms)


# --- subscriptions -------------------------------------------------------------------------------


def due_drop(store: PartitionStore, is_deleted: Callable[[str], bool]) -> DropPositions | None:
    """Returns a command to remove what is left of deleted subscriptions. State remains if the
    partition had no leader at the time, or if an outdated node used the subscription later.
    Each call scans a quarter of the positions."""
    machine = store.machine
    subscription_ids = [queue.subscription_id for queue in machine.queues]
    tables = [table for table in (machine.positions, machine.origins) if not table.is_empty]
    if tables:
        for bucket in _next_buckets(store.scans.subscription_buckets, SUBSCRIPTION_BUCKETS):
            for table in tables:
                subscription_ids += table.ids_in(bucket)
    deleted_ids = tuple(dict.fromkeys(filter(is_deleted, subscription_ids)))
    return DropPositions(store.stamp(), deleted_ids) if deleted_ids else None


def _next_buckets(cursor: Iterator[int], bucket_count: int) -> list[int]:
    """Cycles through the buckets of a table, a few on each call."""
    return [next(cursor) % bucket_count for _ in range(_BUCKETS_PER_SCAN)]
