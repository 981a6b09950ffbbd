"""Adds what a partition's leader has removed and delivered to the node's counters and events."""

from __future__ import annotations

from dataclasses import dataclass

from node.base.counters import NodeCounters
from node.partition.accounts.account import Cause
from node.partition.commands import (
    Append,
    Command,
    Compact,
    Effect,
    RecordsCompacted,
    Trim,
    Trimmed,
)
from node.partition.machine import PartitionMachine
from node.store.replica.attention import Attention


@dataclass(slots=True, eq=False)
class LeaderReports:
    """Reports only while the replica leads, so that the cluster counts everything once."""

    group_id: int
    counters: NodeCounters
    attention: Attention

    def removal(self, command: Command, effect: Effect) -> None:
        """Reports trimmed or compacted records. A purge is reported by the node of its caller."""
        if type(effect) is RecordsCompacted and type(command) is Compact and command.is_retention:
            self.counters.trimmed_records += effect.records
            self.attention.on_removal(effect.records, self.group_id, "", Cause.RETENTION)
        elif type(effect) is RecordsCompacted:
            self.counters.compacted_records += effect.records
            self.counters.compacted_bytes += effect.stored_bytes
        elif type(effect) is Trimmed and effect.records:
            self.counters.trimmed_records += effect.records
            if type(command) is Append:
                self.attention.on_removal(effect.records, self.group_id, "", Cause.LENGTH_LIMIT)
            elif type(command) is Trim and not command.is_purge:
                self.attention.on_removal(effect.records, self.group_id, "", Cause.RETENTION)

    def take_queue_removals(self, machine: PartitionMachine, *, is_leader: bool) -> None:
        unreported = machine.queues.context.unreported
        if is_leader:
            for (subscription_id, cause), records in unreported.items():
                self.attention.on_removal(records, self.group_id, subscription_id, cause)
        unreported.clear()

    def take_queue_counts(self, machine: PartitionMachine, *, is_leader: bool) -> None:
        for name, count in machine.queues.take_counts().items():
            if is_leader:
                setattr(self.counters, name, getattr(self.counters, name) + count)
