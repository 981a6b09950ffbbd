"""Counts what a deletion, purge or seek would remove, from the descriptions of partitions.

Nodes of every release answer with these descriptions. A figure that they do not determine is
replaced by an upper bound.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from node.base.consent import offer_consent, shown_resource
from node.base.impact_text import add_up
from quorumq.v1.admin_pb2 import PartitionDescription, SubscriptionPartition
from quorumq.v1.policies_pb2 import PolicyImpact, ResourceImpact

NO_END = (1 << 63) - 1  # for a partition that could not be counted


@dataclass(slots=True)
class RemovalCount:
    """Adds up the partitions of one queue, subscription or topic."""

    resource_id: str
    impact: ResourceImpact
    end_offsets: dict[int, int] = field(default_factory=dict)

    def add_unsettled(self, progress: SubscriptionPartition, end: int | None = None) -> None:
        """Adds the records below `end`, or all, that a subscription has not settled or given up."""
        if progress.HasField("error"):
            self._add_unknown(progress.partition, end)
            return
        end = progress.next_offset if end is None else end
        self.end_offsets[progress.partition] = end
        count = progress.backlog_records + progress.leased_records
        if progress.has_no_offset:  # The group may have every record still to read.
            count = progress.account.waiting or progress.next_offset - progress.ack_floor
        if progress.HasField("blocking_transaction"):  # The backlog ends at its first record.
            unstable = max(0, end - progress.blocking_transaction.first_offset)
            count += unstable
            self.impact.is_upper_bound |= unstable > 0
        self._add_part(count, progress.ack_floor, end, progress.next_offset)

    def limit_to(self, stored: int) -> None:
        """Lowers an upper bound to the number of records that are stored in the counted ranges."""
        self.impact.deleted_messages = min(self.impact.deleted_messages, stored)

    def add_dead_letters(self, progress: SubscriptionPartition) -> None:
        self.impact.is_incomplete |= progress.HasField("error")
        self.impact.deleted_messages += progress.dead_lettering_records

    def add_stored(self, stored: PartitionDescription, end: int | None = None) -> None:
        """Adds the records of a topic below `end`, or all of them."""
        if stored.HasField("error"):
            self._add_unknown(stored.partition, end)
            return
        end = stored.latest_offset if end is None else end
        self.end_offsets[stored.partition] = end
        count = stored.record_count
        if stored.open_transaction_count:
            count += max(0, stored.latest_offset - stored.stable_offset)
            self.impact.is_upper_bound = True
        self._add_part(count, stored.earliest_offset, end, stored.latest_offset)

    def _add_part(self, count: int, first: int, end: int, next_offset: int) -> None:
        """Adds those of `count` records from `first` to `next_offset` that may precede `end`."""
        below = min(count, max(0, end - first))
        has_gaps = count < next_offset - first
        self.impact.deleted_messages += below
        self.impact.is_upper_bound |= below > 0 and has_gaps and end < next_offset

    def _add_unknown(self, partition: int, end: int | None) -> None:
        self.end_offsets[partition] = NO_END if end is None else end
        self.impact.is_incomplete = True


def impact_of(counts: Iterable[RemovalCount], warnings: Iterable[str] = ()) -> PolicyImpact:
    """Returns the preview. Its consent also names the resources that are empty."""
    impact = PolicyImpact(warnings=warnings)
    shown = {}
    affected = []
    for count in counts:
        resource = shown[count.resource_id] = shown_resource(count.impact)
        resource.end_offsets.update(count.end_offsets)
        if resource.messages or resource.is_incomplete:
            affected.append(count.impact)
    add_up(impact, affected)
    offer_consent(impact, shown, lists_all=True)
    return impact
