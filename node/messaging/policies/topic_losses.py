"""Counts what a stricter retention or compaction would remove from one partition of a topic.

This answers the questions of impact.py about topics, and changes nothing.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.records.ingest import BatchRefused
from node.log.compactor import pass_limits
from node.partition.cleanup.due_trims import RetentionRules
from node.partition.commands import Compact, EndCompaction, RecordsCompacted
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.compaction_pass import CompactionPass
from node.store.replica.due_commands import count_due_records
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore
from node.v1.policies_pb2 import PartitionImpact, PartitionImpactRequest
from quorumq.v1.admin_pb2 import TopicConfig

COUNT_S_MAX = 2.0  # The result of a longer count is replaced by an upper bound.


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

    present = RetentionRules(consumed_by=consumers if settings.retention_consumed else ())
    keeps_backlog = settings.is_set_to_keep_backlog
    if cleanup.HasField("retention_keeps_backlog"):
        keeps_backlog = cleanup.retention_keeps_backlog
    changes: dict[str, dict[str, Any]] = {}  # of the rules, by setting
    if retention_ms := request.limits.retention_ms:
        kept_for = [queue.subscription_id for queue in machine.queues if keeps_backlog]
        cutoff_ms = store.stamp().wall_time_ms - retention_ms
        changes["retention_ms"] = {"cutoff_ms": cutoff_ms, "kept_for": kept_for}
    if request.limits.retention_bytes:
        changes["retention_bytes"] = {"bytes_max": request.limits.retention_bytes}
    if cleanup.retention_consumed:
        changes["retention_consumed"] = {"consumed_by": consumers}

    losses = PartitionImpact()
    stored = machine.count_records(first)
    try:
        async with asyncio.timeout(COUNT_S_MAX):
            await _add_trimmed(losses, store, present, changes, first)
            if cleanup.compaction and (count := await _count_compacted(store, cleanup, first)):
                losses.is_upper_bound = losses.deleted_messages > 0  # A record may count twice.
                losses.settings.append("compaction")
                losses.deleted_messages = min(stored, losses.deleted_messages + count)
    except TimeoutError, CorruptRow, CorruptEntry, BatchRefused:  # Records may be offloaded.
        causes = [*changes, "compaction"] if cleanup.compaction else list(changes)
        losses = PartitionImpact(settings=causes, deleted_messages=stored, is_upper_bound=True)
    if losses.deleted_messages:  # They are taken to have the mean size.
        losses.deleted_bytes = losses.deleted_messages * store.stored_bytes(first) // max(1, stored)
    return losses


async def _add_trimmed(
    losses: PartitionImpact,
    store: PartitionStore,
    present: RetentionRules,
    changes: Mapping[str, Mapping[str, Any]],
    first: int,
) -> None:
    """Applies the changes one after another, and names those that remove further records."""
    rules = present
    due_anyway = await count_due_records(store, rules, first) if changes else 0
    for setting, change in changes.items():
        rules = rules._replace(**change)
        count = await count_due_records(store, rules, first) - due_anyway
        if count > losses.deleted_messages:
            losses.settings.append(setting)
            losses.deleted_messages = count


async def _count_compacted(store: PartitionStore, config: TopicConfig, first: int) -> int:
    """Runs a pass of compaction without its commands. Returns how many records from `first` on it
    would remove."""
    end, expired_until_ms = pass_limits(store, config)
    # Each round of a pass sweeps the whole partition, so a record can be reported repeatedly.
    bits_by_base = defaultdict[int, int](int)

    async def note(command: Compact | EndCompaction) -> RecordsCompacted:
        if isinstance(command, Compact):
            bits_by_base[command.base_offset] |= command.bits >> max(0, first - command.base_offset)
        return RecordsCompacted()

    await CompactionPass(store, note, end=end, expired_until_ms=expired_until_ms).run()
    return sum(bits.bit_count() for bits in bits_by_base.values())
