"""Counts what a deletion, purge, seek or move takes, from the descriptions of partitions.

Nodes of every release answer with these descriptions. A figure that they do not determine is
replaced by an upper bound.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from node.api.admin.partitions import AdminPartitions
from node.api.consent.effects import Kind, Part, Records
from node.base.consent import offer_consent, shown_resource
from node.base.impact_text import MOVE, SEEK, add_up
from node.base.rpc.call import Call
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.subscriptions.service import AdminSubscriptions
from node.messaging.queues.handle import QueueHandle
from node.store.metadata.events.model import Scope
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact, ResourceImpact

NO_END = (1 << 63) - 1  # for a partition that could not be counted


@dataclass(slots=True)
class RemovalCount:
    """Adds up the partitions of one queue, subscription or topic."""

    resource_id: str
    impact: ResourceImpact
    end_offsets: dict[int, int] = field(default_factory=dict)

    def add_unsettled(self, progress: pb.SubscriptionPartition, end: int | None) -> None:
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

    def add_stored(self, stored: pb.PartitionDescription, end: int | None) -> None:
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
        if count and end >= stored.latest_offset:
            self.impact.deleted_bytes += stored.stored_bytes

    def _add_part(self, count: int, first: int, end: int, next_offset: int) -> None:
        """Adds those of `count` records from `first` to `next_offset` that may precede `end`."""
        below = min(count, max(0, end - first))
        has_gaps = count < next_offset - first
        self.impact.deleted_messages += below
        self.impact.is_upper_bound |= below > 0 and has_gaps and end < next_offset

    def _add_unknown(self, partition: int, end: int | None) -> None:
        self.end_offsets[partition] = NO_END if end is None else end
        self.impact.is_incomplete = True


@dataclass(eq=False, repr=False)
class RemovalCounter:
    subscriptions: AdminSubscriptions
    partitions: AdminPartitions

    async def count(self, kind: Kind, part: Part, call: Call) -> RemovalCount:
        """Raises RequestRefused, also if the resource does not exist."""
        queue = part.queue
        if not part.records:
            raise bad_request("removal", "is not a request that can be previewed")
        if queue is None and part.resource.scope is Scope.QUEUE:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "there is no such queue")
        if queue is not None and queue.is_exclusive:
            held = await count_exclusive(queue, part.records, call)
            line = ResourceImpact(queue=queue.name, deleted_messages=held)
            line.is_incomplete = held is None
            return RemovalCount(queue.storage_id, line)
        topic = queue.resource if queue else part.resource.topic
        if part.records is Records.STORED:
            count = await self._count_stored(topic, part, call)
        else:
            count = await self._count_unsettled(kind, topic, part, call)
            if part.records & Records.STORED:  # The queue takes its topic along.
                count.impact = (await self._count_stored(topic, part, call)).impact
        if queue is not None:
            count.impact.queue = queue.name
        if kind in (Kind.SEEKS, Kind.MOVES):
            count.impact.settings.append(SEEK if kind is Kind.SEEKS else MOVE)
        if part.count_selected is not None:
            selected = await part.count_selected(count.end_offsets)
            count.impact.ClearField("deleted_bytes")
            count.impact.is_upper_bound = selected is None
            if selected is not None:
                count.impact.deleted_messages = selected
        return count

    async def _count_stored(self, topic: str, part: Part, call: Call) -> RemovalCount:
        described = await self.partitions.describe_topic(pb.DescribeTopicRequest(name=topic), call)
        count = RemovalCount(described.topic.topic_id, ResourceImpact(topic=described.topic.name))
        for stored in described.partitions:
            if not part.ends or stored.partition in part.ends:
                count.add_stored(stored, part.ends.get(stored.partition))
        return count

    async def _count_unsettled(
        self, kind: Kind, topic: str, part: Part, call: Call
    ) -> RemovalCount:
        name = part.queue.subscription if part.queue else part.resource.subscription
        request = pb.DescribeSubscriptionRequest(topic=topic, name=name)
        described = await self.subscriptions.describe_subscription(request, call)
        info = described.subscription
        line = ResourceImpact(topic=info.topic, subscription=info.name)
        count = RemovalCount(info.subscription_id, line)
        for progress in described.partitions:
            if part.ends and progress.partition not in part.ends:
                continue
            if progress.HasField("error") and kind is Kind.SEEKS:  # The seek would fail too.
                raise RequestRefused.from_error(progress.error)
            line.is_incomplete |= progress.HasField("error")
            if Records.WAITING in part.records:
                count.add_unsettled(progress, part.ends.get(progress.partition))
            if Records.LETTERS in part.records:
                line.deleted_messages += progress.dead_lettering_records
        if kind is Kind.SEEKS and line.is_upper_bound:  # Compaction may have emptied the offsets.
            stored = await self.subscriptions.count_passed(info, count.end_offsets, call)
            line.deleted_messages = min(line.deleted_messages, stored)
        leased = sum(progress.leased_records for progress in described.partitions)
        if part.queue and Records.LEASED not in part.records and leased and not line.is_incomplete:
            # Records that are only leased ahead are purged, and this count leaves them out.
            counts = await part.queue.describe(call, renew=False)
            line.held_messages = min(leased, counts.unacknowledged_messages if counts else 0)
            line.deleted_messages -= line.held_messages
        return count


async def count_exclusive(queue: QueueHandle, records: Records, call: Call) -> int | None:
    """Returns None if the node that has the queue does not answer."""
    info = await queue.describe(call, renew=False)
    if info is None or not info.HasField("ready_messages"):
        return None
    others = info.delayed_messages + info.unacknowledged_messages
    return info.ready_messages + (others if Records.LEASED in records else 0)


def impact_of(counts: Iterable[RemovalCount]) -> PolicyImpact:
    """Returns the preview. Its consent also names the resources that are empty."""
    impact = PolicyImpact()
    shown = {}
    affected = []
    for count in counts:
        resource = shown[count.resource_id] = shown_resource(count.impact)
        if resource.messages or resource.is_incomplete:
            affected.append(count.impact)
        resource.messages -= count.impact.held_messages  # If they return, the user is asked again.
        resource.end_offsets.update(count.end_offsets)
    add_up(impact, affected)
    offer_consent(impact, shown, lists_all=True)
    return impact
