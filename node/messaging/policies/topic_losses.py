"""Counts what a stricter retention or compaction would remove from one partition of a topic.

This answers the questions of impact.py about topics, and changes nothing.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence

from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.records.ingest import BatchRefused
from node.log.compactor import pass_limits
from node.partition.commands import Compact, EndCompaction, RecordsCompacted
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, range_bits
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.compaction_pass import CompactionPass
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore
from node.v1.policies_pb2 import PartitionImpact, PartitionImpactRequest
from quorumq.v1.admin_pb2 import TopicConfig

COMPACTION_S_MAX = 2.0  # The result of a longer pass is replaced by an upper bound.


async def topic_losses(
    catalog: TopicCatalog, local: LocalReplica, request: PartitionImpactRequest
) -> PartitionImpact:
    """Raises NotLeader or CorruptRow."""
    store = local.store
    machine = store.machine
    if (topic := catalog.topic(local.topic)) is None:
        return PartitionImpact()
    settings = settings_of(topic)  # It may be a copy that a promotion or a restore will activate.
    cleanup = request.cleanup
    consumers = [row.subscription_id for row in catalog.consuming_subscriptions(local.topic)]
    consumed_end = min(map(machine.done_below, consumers), default=0)
    # The consumed records of a queue may still be stored, but are no loss.
    first = max(machine.first_offset, consumed_end if settings.retention_consumed else 0)

    keeps_backlog = settings.is_set_to_keep_backlog
    if cleanup.HasField("retention_keeps_backlog"):
        keeps_backlog = cleanup.retention_keeps_backlog
    ends = _retention_ends(store, request, keeps_backlog=keeps_backlog)
    if cleanup.retention_consumed:
        ends["retention_consumed"] = consumed_end
    ends = {name: end for name, end in ends.items() if _count_trimmed(machine, first, end)}
    end = max(ends.values(), default=first)
    losses = PartitionImpact(settings=ends, deleted_messages=_count_trimmed(machine, first, end))
    if ends:
        losses.deleted_bytes = max(0, store.stored_bytes(first) - store.stored_bytes(end))

    if cleanup.retention_consumed:
        count = _consumed_at_most(machine, consumers, end)
        _add_scattered(losses, store, "retention_consumed", count, is_exact=len(consumers) == 1)
    if cleanup.compaction:
        count, is_exact = await _count_compacted(store, cleanup, end)
        _add_scattered(losses, store, "compaction", count, is_exact=is_exact)
    return losses


def _count_trimmed(machine: PartitionMachine, first: int, end: int) -> int:
    """Counts the records from `first` to `end`, except the kept dead letters, which are spared."""
    kept_by_base = defaultdict[int, int](int)
    for queue in machine.queues:
        for base, bits in queue.kept_letters.offsets():
            below_end = range_bits(0, max(0, min(end - base, BLOCK_OFFSETS)))
            kept_by_base[base] |= (bits & below_end) >> max(0, first - base)
    return machine.count_records(first, end) - sum(map(int.bit_count, kept_by_base.values()))


def _retention_ends(
    store: PartitionStore, request: PartitionImpactRequest, *, keeps_backlog: bool
) -> dict[str, int]:
    """Returns the first offset that each of the request's limits keeps."""
    limits = request.limits
    ends = {}
    if limits.retention_ms:
        end = store.offset_appended_at(store.stamp().wall_time_ms - limits.retention_ms)
        if keeps_backlog:
            end = min([end, *(queue.done_below for queue in store.machine.queues)])
        ends["retention_ms"] = end
    if limits.retention_bytes:
        ends["retention_bytes"] = store.first_offset_within(limits.retention_bytes)
    return ends


def _consumed_at_most(machine: PartitionMachine, consumers: Sequence[str], first: int) -> int:
    """Returns the most records from `first` on that all subscriptions can have finished. A queue
    settles records in any order, so some may follow one that it still needs."""

    def finished_by(subscription_id: str) -> int:
        if (queue := machine.queues.get(subscription_id)) is None:
            return machine.count_records(first, machine.done_below(subscription_id))
        needed = queue.pending_records(machine.stable_offset)
        return max(0, machine.count_records(first) - needed)

    return min(map(finished_by, consumers), default=0)


async def _count_compacted(
    store: PartitionStore, config: TopicConfig, first: int
) -> tuple[int, bool]:
    """Runs a pass of compaction without its commands. Returns how many records from `first` on it
    would remove, and False if that is only a bound."""
    end, expired_until_ms = pass_limits(store, config)
    # Each round of a pass sweeps the whole partition, so a record can be reported repeatedly.
    bits_by_base = defaultdict[int, int](int)

    async def note(command: Compact | EndCompaction) -> RecordsCompacted:
        if isinstance(command, Compact):
            bits_by_base[command.base_offset] |= command.bits >> max(0, first - command.base_offset)
        return RecordsCompacted()

    try:
        async with asyncio.timeout(COMPACTION_S_MAX):
            await CompactionPass(store, note, end=end, expired_until_ms=expired_until_ms).run()
    except TimeoutError, CorruptRow, CorruptEntry, BatchRefused:  # Records may be offloaded.
        return store.machine.count_records(first, end), False
    return sum(bits.bit_count() for bits in bits_by_base.values()), True


def _add_scattered(
    losses: PartitionImpact, store: PartitionStore, setting: str, count: int, *, is_exact: bool
) -> None:
    """Adds records that a setting removes from between others, at the partition's mean size."""
    if not count:
        return
    if setting not in losses.settings:
        losses.settings.append(setting)
    losses.deleted_messages += count
    losses.deleted_bytes += count * store.stored_bytes() // max(1, store.machine.count_records())
    losses.is_upper_bound |= not is_exact
