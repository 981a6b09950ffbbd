"""Defines the call with which protocol adapters push the new records of a topic to a client."""

from __future__ import annotations

from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.admin.partitions import AdminPartitions
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.queues.consuming import Consumption, PushReceiver
from node.base.filters.selector import Selector
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.following.readers import Positions, TopicCursor, TopicReaders
from node.messaging.queues.replicated.views import BrokerCall
from node.store.metadata.topics.model import Topic
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import Latest, StartPosition


class FollowingApi:
    """Needs the right `consume` on the topic, and meters each consumer like one of a queue."""

    def __init__(
        self, readers: TopicReaders, partitions: AdminPartitions, admission: Admission
    ) -> None:
        self._readers = readers
        self._partitions = partitions
        self._admission = admission

    async def follow(
        self,
        topic: Topic,
        receiver: PushReceiver,
        context: RequestContext,
        *,
        selector: Selector | None,
        is_from_start: bool,
    ) -> Consumption:
        """Attaches a consumer that gets all later records. Raises RequestRefused."""
        with AS_REFUSALS:
            ticket = await self._admission.admit("Read", context)
            try:
                needed = (Permission(Action.CONSUME, topic.name),)
                await self._admission.authorize(ticket, None, lambda *_: needed)
                await self._admission.bind_to_name(ticket, topic.name)
                find_end = partial(self._end_of, topic)
                start = (0,) * topic.partitions if is_from_start else await find_end()
                if ticket.revocation is not None:
                    raise ticket.revocation
            except BaseException:
                ticket.__exit__()
                raise
            cursor = TopicCursor(
                self._readers, topic, start, selector, find_end, context.restricted_user
            )
            consumption = Consumption(cursor, receiver, ticket, self._admission.quotas)
            await cursor.attach(consumption, is_exclusive=False)
            return consumption

    async def _end_of(self, topic: Topic) -> Positions:
        topic = self._admission.catalog.topic_by_id(topic.topic_id) or topic
        latest = StartPosition(latest=Latest())
        request = pb.ListOffsetsRequest(
            topic=topic.name,
            topic_id=topic.topic_id,
            queries=[pb.OffsetQuery(partition=n, start=latest) for n in range(topic.partitions)],
        )
        results = (await self._partitions.list_offsets(request, BrokerCall())).results
        for result in results:
            if result.HasField("error"):
                raise RequestRefused.from_error(result.error)
        return tuple(result.offset for result in results)
