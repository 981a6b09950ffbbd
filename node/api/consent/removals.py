"""Previews the calls that plainly delete or purge. It changes nothing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass

from google.protobuf.message import Message

from node.api.access.authors import authorship_of
from node.api.access.queue_rights import require_on_queue
from node.api.admin.mqtt.requests import check_retained, qualified
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.api.events.requests import named_in
from node.api.queues.named_queues import MemberQueues
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.delivery.subscriptions.removal_counts import RemovalCount, impact_of
from node.messaging.mqtt.mappings.names import SUBSCRIPTION as MAPPING_SUBSCRIPTION
from node.messaging.mqtt.mappings.service import MappingService
from node.messaging.mqtt.retained.service import RetainedMessages
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.service import NamedQueues
from node.messaging.schedules.directory import ScheduleDirectory
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.protection_checks import (
    require_discardable,
    require_unprotected,
    require_unprotected_records,
)
from node.store.metadata.topics.model import RETAINED_TOPIC
from node.store.metadata.topics.queue_settings import NotForStreams
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.mqtt_pb2 import (
    DeleteMqttMappingRequest,
    DeleteMqttSessionRequest,
    DeleteRetainedMessagesRequest,
)
from quorumq.v1.policies_pb2 import PolicyImpact, ResourceImpact
from quorumq.v1.queues_pb2 import DeleteQueueRequest, PurgeQueueRequest


@dataclass(eq=False, repr=False)
class RemovalPreviews:
    """Counts what a request would remove now. Its methods raise RequestRefused, also if a
    protection forbids the request."""

    access: CatalogAccess
    admin: AdminService
    queues: NamedQueues
    retained: RetainedMessages
    mappings: MappingService

    def __post_init__(self) -> None:
        self._members = MemberQueues(self.queues, self.access.catalog)
        self._schedules = ScheduleDirectory(self.access.catalog)

    async def of(self, request: Message, context: RequestContext) -> PolicyImpact:
        await self.access.fresh(Deadline(FRESH_S))  # Another node may have replaced the resource.
        match request:
            case pb.SeekRequest():
                return await self.admin.subscriptions.preview_seek(request, context)
            case pb.RedriveRequest():
                return await self._discarded_letters(request, context)
            case PurgeQueueRequest():
                return await self._queue_purge(request, context)
            case DeleteQueueRequest() | DeleteMqttSessionRequest():
                return await self._queue_deletion(request, context)
            case DeleteRetainedMessagesRequest():
                return await self._retained_deletion(request, context)
            case DeleteMqttMappingRequest():
                return await self._mapping_deletion(request, context)
            case pb.DeleteTopicRequest():
                count = await self._stored(request.name, context)
                return impact_of([count], self._ended_schedules(count))
            case pb.DeleteRecordsRequest():
                ends = {cutoff.partition: cutoff.offset for cutoff in request.before}
                return impact_of([await self._stored(request.topic, context, ends)])
            case pb.DeleteSubscriptionRequest():
                count = await self._whole(request.topic, request.name, context)
                return impact_of([count], self._ended_schedules(count))
            case pb.DeleteConsumerGroupRequest():
                return await self._group_deletion(request, context)
            case pb.PurgeRequest():
                count, partitions = await self._progress(
                    request.topic, request.subscription, context
                )
                for progress in partitions:
                    if not request.partitions or progress.partition in request.partitions:
                        count.add_unsettled(progress)
                return impact_of([count])
            case pb.CancelRecordsRequest(waiting_dead_letters=True):
                count, partitions = await self._progress(
                    request.topic, request.subscription, context
                )
                for progress in partitions:
                    count.add_dead_letters(progress)
                return impact_of([count])
        raise bad_request("removal", "is not a request that can be previewed")

    async def _progress(
        self, topic: str, name: str, context: RequestContext
    ) -> tuple[RemovalCount, Sequence[pb.SubscriptionPartition]]:
        """Returns an empty count for a subscription, and its state in each partition."""
        request = pb.DescribeSubscriptionRequest(topic=topic, name=name)
        described = await self.admin.subscriptions.describe_subscription(request, context)
        info = described.subscription
        catalog = self.access.catalog
        require_unprotected(catalog, catalog.subscription_by_id(info.subscription_id))
        line = ResourceImpact(topic=info.topic, subscription=info.name)
        line.queue = self.queues.declarations.directory.name_of(info.topic, info.name)
        return RemovalCount(info.subscription_id, line), described.partitions

    async def _whole(self, topic: str, name: str, context: RequestContext) -> RemovalCount:
        """Counts all that ends with a subscription."""
        count, partitions = await self._progress(topic, name, context)
        for progress in partitions:
            count.add_unsettled(progress)
            count.add_dead_letters(progress)
        return count

    async def _stored(
        self, topic: str, context: RequestContext, ends: Mapping[int, int] | None = None
    ) -> RemovalCount:
        """Works like `_count_stored`, but refuses a protected topic."""
        count = await self._count_stored(topic, context, ends)
        if (row := self.access.catalog.topic_by_id(count.resource_id)) is not None:
            require_unprotected_records(self.access.catalog, row)
        return count

    async def _count_stored(
        self, topic: str, context: RequestContext, ends: Mapping[int, int] | None = None
    ) -> RemovalCount:
        """Counts the records of a topic, or those below the offsets of some partitions."""
        request = pb.DescribeTopicRequest(name=topic)
        described = await self.admin.partitions.describe_topic(request, context)
        count = RemovalCount(described.topic.topic_id, ResourceImpact(topic=described.topic.name))
        for stored in described.partitions:
            if not ends or stored.partition in ends:
                count.add_stored(stored, ends[stored.partition] if ends else None)
        return count

    async def _group_deletion(
        self, request: pb.DeleteConsumerGroupRequest, context: RequestContext
    ) -> PolicyImpact:
        named = pb.DescribeConsumerGroupRequest(name=request.name)
        group = (await self.admin.groups.describe_group(named, context)).group
        counts = await ask_each(
            group.topics, lambda topic: self._whole(topic, group.subscription, context)
        )
        return impact_of(counts)

    async def _discarded_letters(
        self, request: pb.RedriveRequest, context: RequestContext
    ) -> PolicyImpact:
        if not request.discard:
            raise bad_request("discard", "is required, because a redrive removes nothing")
        name = request.dead_letter_topic or request.selection.dead_letter_topic
        # The deletion will end where the topic does now.
        count = await self._count_stored(name, context)
        if (topic := self.access.catalog.topic_by_id(count.resource_id)) is not None:
            require_discardable(self.access.catalog, topic, request)
        trial = deepcopy(request)
        trial.dry_run = True
        trial.consent = b""
        authorship = authorship_of(context.principal)
        selected = await self.admin.redrives.count(trial, context, authorship)
        if selected is None:
            count.impact.is_upper_bound = True
        else:
            count.impact.deleted_messages = selected
            count.impact.is_upper_bound = False
        return impact_of([count])

    # --- MQTT ------------------------------------------------------------------------------------

    async def _retained_deletion(
        self, request: DeleteRetainedMessagesRequest, context: RequestContext
    ) -> PolicyImpact:
        check_retained(request, context)
        name = f"{request.namespace}/{RETAINED_TOPIC}"
        if self.access.catalog.topic_by_name(name) is None:
            return impact_of([])
        count = await self._stored(name, context)  # The deletion will end where the topic does now.
        deadline = Deadline.of(context)
        patience = Deadline(deadline.left_s() / 2)
        matches = 0
        after = ""
        while patience.left_s():
            page = await self.retained.page(
                request.namespace,
                request.topic_filter,
                deadline,
                after=after,
                count_max=PAGE_SIZE_MAX,
                end_offset=count.end_offsets[0],
            )
            matches += len(page.messages)
            after = page.next_after
            if not after:
                count.impact.deleted_messages = matches
                count.impact.is_upper_bound = False
                return impact_of([count])
        count.impact.is_upper_bound = True  # All records of the topic stay counted.
        return impact_of([count])

    async def _mapping_deletion(
        self, request: DeleteMqttMappingRequest, context: RequestContext
    ) -> PolicyImpact:
        """Counts the records that wait to go out, of which the filter may not match all."""
        mapping = qualified(request.mapping, context)
        if not (topic := await self.mappings.outbound_topic(mapping, Deadline.of(context))):
            return impact_of([])
        count = await self._whole(topic, MAPPING_SUBSCRIPTION, context)
        count.impact.is_upper_bound = True
        return impact_of([count])

    # --- named queues ----------------------------------------------------------------------------

    async def _queue(self, request: Message, context: RequestContext) -> QueueHandle:
        named = named_in(request, context)
        queue = named and await self.queues.inspect(named.topic, context)
        if not queue:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "there is no such queue")
        is_purge = isinstance(request, PurgeQueueRequest) and not request.force
        for one in (queue, *self._members.of(queue)) if is_purge else (queue,):
            require_on_queue(Action.CONSUME if is_purge else Action.ADMIN, context, one)
        return queue

    async def _queue_deletion(self, request: Message, context: RequestContext) -> PolicyImpact:
        queue = await self._queue(request, context)
        if queue.is_exclusive:
            return impact_of([await self._exclusive(queue, context, is_purge=False)])
        if queue.is_stream:
            count = await self._stored(queue.resource, context)
        else:
            count = await self._whole(queue.resource, queue.subscription, context)
        return impact_of([count], self._ended_schedules(count))

    async def _queue_purge(self, request: Message, context: RequestContext) -> PolicyImpact:
        queue = await self._queue(request, context)
        if queue.is_stream:
            raise NotForStreams("purging")
        queues = [queue, *self._members.of(queue)]
        return impact_of(await ask_each(queues, lambda one: self._purged(one, context)))

    async def _purged(self, queue: QueueHandle, context: RequestContext) -> RemovalCount:
        if queue.is_exclusive:
            return await self._exclusive(queue, context, is_purge=True)
        count, partitions = await self._progress(queue.resource, queue.subscription, context)
        for progress in partitions:
            count.add_unsettled(progress)
        line = count.impact
        leased = sum(progress.leased_records for progress in partitions)
        if leased and not line.is_incomplete:
            # Records that are only leased ahead are purged, and this count leaves them out.
            info = await queue.describe(context, renew=False)
            line.held_messages = min(leased, info.unacknowledged_messages if info else 0)
            line.deleted_messages -= line.held_messages
        return count

    async def _exclusive(
        self, queue: QueueHandle, context: RequestContext, *, is_purge: bool
    ) -> RemovalCount:
        line = ResourceImpact(queue=queue.name)
        info = await queue.describe(context, renew=False)
        if info is None or not info.HasField("ready_messages"):
            line.is_incomplete = True
        elif is_purge:
            line.deleted_messages = info.ready_messages
        else:
            waiting = info.ready_messages + info.delayed_messages
            line.deleted_messages = waiting + info.unacknowledged_messages
        return RemovalCount(queue.storage_id, line)

    def _ended_schedules(self, count: RemovalCount) -> list[str]:
        """Returns a warning if schedules are deleted with the counted resource."""
        ended = sum(
            count.resource_id in (schedule.row.topic_id, schedule.row.subscription_id)
            for schedule in self._schedules.all().values()
            if schedule.next_at_ms
        )
        if ended == 1:
            return ["1 schedule that publishes to it is deleted too"]
        return [f"{ended:,} schedules that publish to it are deleted too"] if ended else []
