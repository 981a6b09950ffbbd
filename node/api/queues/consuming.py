"""Defines the calls with which adapters push the messages of queues and topics to clients.

A `MessageSource` asks its receiver how many messages it has `room` for, and then calls `deliver`.
A `Ticket` stands for an admitted call, and is revoked when its caller loses access. A consumer's
ticket outlives the call that attached it, so it is released by `__exit__` without a `with` block.
"""

from __future__ import annotations

import asyncio
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.queue_rights import queue_right
from node.api.access.ticket import Ticket
from node.api.admin.partitions import AdminPartitions
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import PrincipalQuotas, Traffic
from node.api.context import RequestContext
from node.base.filters.selector import Selector
from node.base.rpc.call import HOLD_S
from node.base.rpc.errors import RequestRefused
from node.delivery.push.shared_prefetch import SharedPrefetch
from node.delivery.push.source import (
    DELIVERY_FAILED,
    UNREADABLE_REASONS,
    ConsumerConflict,
    ConsumerOptions,
    Disposition,
    MessageSource,
    PushReceiver,
    ReadOnlySource,
    ReadReceipt,
    Receipt,
    SettlingSource,
    SourcedMessage,
)
from node.delivery.selectors import check_selector
from node.messaging.queues.following.readers import Positions, TopicCursor, TopicReaders
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.replicated.queue import ReplicatedQueue
from node.messaging.queues.replicated.views import BrokerCall
from node.messaging.queues.streams.options import FROM_NEXT, StreamOptions
from node.messaging.queues.streams.queue import StreamQueue
from node.partition.queues.update import (
    DEFAULT_TARGET_PREFIX,
    DISCARDED_EXPIRED,
    KEEP_PREFIX,
    REJECTED,
)
from node.store.metadata.topics.model import Topic
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import Latest, StartPosition

__all__ = [
    "DEFAULT_TARGET_PREFIX",
    "DELIVERY_FAILED",
    "DISCARDED_EXPIRED",
    "KEEP_PREFIX",
    "REJECTED",
    "UNREADABLE_REASONS",
    "ConsumerConflict",
    "ConsumingApi",
    "Consumption",
    "Disposition",
    "MessageSource",
    "PushReceiver",
    "ReadOnlySource",
    "ReadReceipt",
    "Receipt",
    "SettlingSource",
    "SharedPrefetch",
    "SourcedMessage",
]

# A paused consumer checks this often whether its quota has changed.
_PAUSE_STEP_S = 0.25


class Consumption:
    """Represents an attached consumer until `cancel` is called or its receiver is cancelled.

    It stands between the source and the receiver, to apply the caller's quota and to end the
    consumer when the caller loses access. Deliveries begin with the first `wake`.
    """

    def __init__(
        self,
        source: MessageSource,
        receiver: PushReceiver,
        ticket: Ticket,
        quotas: PrincipalQuotas,
    ) -> None:
        self.source = source
        self.priority = receiver.priority
        self.is_auto_ack = receiver.is_auto_ack
        self.wake = partial(source.wake, self)
        # If there is nothing to check, the source calls the receiver's methods directly.
        is_metered = ticket.context.authorizer is not None or ticket.stream is not None
        self.room = self._metered_room if is_metered else receiver.room
        self.deliver = self._metered_deliver if is_metered else receiver.deliver
        self._receiver = receiver
        self._ticket: Ticket | None = ticket  # None once cancelled
        self._principal = ticket.context.principal
        self._quotas = quotas
        self._pause: asyncio.TimerHandle | None = None  # set while the quota holds deliveries back
        ticket.on_revoked = self._revoked

    def cancel(self) -> None:
        """Stops deliveries. Earlier ones can still be settled through `source`."""
        if (ticket := self._ticket) is not None:
            self._ticket = None
            self.source.detach(self)
            ticket.__exit__()
        if self._pause is not None:
            self._pause.cancel()

    def cancelled(self, why: RequestRefused) -> None:
        """Ends the consumer on the broker's initiative, and tells the receiver why."""
        if self._ticket is not None:
            self.cancel()
            self._receiver.cancelled(why)

    def _revoked(self) -> None:
        # The caller is iterating over the tickets, so this one cannot be released at once.
        if self._ticket is not None and (why := self._ticket.revocation) is not None:
            asyncio.get_running_loop().call_soon(self.cancelled, why)

    def _metered_room(self) -> int:
        if self._ticket is None or not self._ticket.is_valid():
            return 0
        if self._pause is None:
            wait_s = self._quotas.wait_s(self._principal, Traffic.CONSUME)
            if wait_s:
                loop = asyncio.get_running_loop()
                pause_s = min(max(wait_s, 0.001), _PAUSE_STEP_S)
                self._pause = loop.call_later(pause_s, self._resume)
        return self._receiver.room() if self._pause is None else 0

    def _metered_deliver(self, message: SourcedMessage) -> None:
        if self._quotas.limits(self._principal, Traffic.CONSUME):
            self._quotas.charge(self._principal, Traffic.CONSUME, message.record.ByteSize())
        self._receiver.deliver(message)

    def _resume(self) -> None:
        self._pause = None
        self.wake()


class ConsumingApi:
    """Pushes or pulls the messages of a queue. That needs `consume`, except on a reply mailbox."""

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._quotas = admission.quotas

    async def consume(
        self,
        queue: QueueHandle,
        receiver: PushReceiver,
        context: RequestContext,
        *,
        is_exclusive: bool = False,
        selector: str = "",
        takes_over: bool = False,
        stream: StreamOptions = FROM_NEXT,
    ) -> Consumption:
        """Attaches a consumer, once the leaders of a replicated queue have accepted it.

        It receives only the messages that match its `selector`, if it has one.
        ConsumerOptions explains `takes_over`. A stream queue ignores that and `is_exclusive`,
        and other queues ignore `stream`.
        """
        options = ConsumerOptions(selector, takes_over, is_exclusive)
        with AS_REFUSALS:
            ticket = await self._admission.admit("Consume", context)
            try:
                if selector:
                    check_selector("selector", selector)
                await self._authorize(queue, ticket)
                if isinstance(queue, ReplicatedQueue):
                    await self._admission.bind_to_name(ticket, queue.resource)
                source: MessageSource
                if isinstance(queue, StreamQueue):
                    source = await queue.cursor(stream, selector, context)
                else:
                    source = queue.source(receiver.priority, options)
                if is_exclusive and queue.is_single_active:
                    raise ConsumerConflict
            except BaseException:
                ticket.__exit__()
                raise
            context.client.leases_from(source)
            consumption = Consumption(source, receiver, ticket, self._quotas)
            try:
                await source.attach(consumption, is_exclusive=is_exclusive, options=options)
                if ticket.revocation is not None:
                    raise ticket.revocation
            except BaseException:
                consumption.cancel()
                raise
            return consumption

    async def take(
        self, queue: QueueHandle, context: RequestContext
    ) -> tuple[MessageSource, SourcedMessage | None, int]:
        """Returns the next message if there is one, the source through which it must be settled,
        and how many other messages are ready."""
        with AS_REFUSALS, await self._admission.admit("Pull", context) as ticket:
            self._quotas.check(context.principal, Traffic.CONSUME, wait_s_max=HOLD_S)
            if wait_s := self._quotas.wait_s(context.principal, Traffic.CONSUME):
                await ticket.sleep(wait_s)
            await self._authorize(queue, ticket)
            source = queue.source(0)
            message, ready = await source.take()
            if message is None:
                successor = queue.source(0)
                if successor is not source:  # The queue has turned out to have message groups.
                    source = successor
                    message, ready = await source.take()
            context.client.leases_from(source)
            if message is not None and context.authorizer is not None:
                self._quotas.charge(context.principal, Traffic.CONSUME, message.record.ByteSize())
            return source, message, ready

    async def _authorize(self, queue: QueueHandle, ticket: Ticket) -> None:
        if queue.resource:  # A reply mailbox has none.
            needed = queue_right(Action.CONSUME, queue.key, queue, ticket.context)
            await self._admission.authorize(ticket, None, lambda *_: (needed,))


class FollowingApi:
    """Pushes the new records of a topic without a subscription. It needs the right `consume` on the
    topic, and meters each consumer like one of a queue."""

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
