"""Implements `QueueHandle` for a stream queue."""

from __future__ import annotations

from dataclasses import replace

from node.base.filters.selector import compile_selector
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.push.source import ConsumerOptions, MessageSource
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.replicated.queue import Counting, ReplicatedQueue, ReplicatedServices
from node.messaging.queues.spec import QueueSpec
from node.messaging.queues.streams.cursor import StreamCursor
from node.messaging.queues.streams.options import StreamOptions
from node.messaging.queues.streams.views import StreamViews
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.precedence import stream_timeout
from node.store.metadata.policies.subjects import topic_subject
from node.store.metadata.topics.queue_settings import NotForStreams
from node.store.metadata.topics.stream_limits import altered_limits
from node.store.metadata.topics.subscription_settings import LEASE_MS_MIN, bad_config
from node.v1.consume_pb2 import CountQueueRequest
from quorumq.v1 import queues_pb2 as pb


class StreamQueue(ReplicatedQueue):
    """A named topic whose messages stay after they are read. It is declared and deleted like any
    replicated queue, but its partition keeps no state for its consumers.

    Its consumers read the whole topic, so its rights name no subscription.
    """

    is_stream = True

    def __init__(self, row: NamedQueue, services: ReplicatedServices, views: StreamViews) -> None:
        super().__init__(row, services)
        self.subscription = ""
        self._views = views

    async def cursor(self, options: StreamOptions, selector: str, call: Call) -> StreamCursor:
        """Returns the source of a new consumer, whose selector is valid or empty.

        Raises RequestRefused.
        """
        topic = self._services.router.catalog.topic_by_id(self.storage_id)
        if topic is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"queue {self.key} was deleted")
        offset = await self._views.offset_of(topic, options.start, Deadline.of(call))
        compiled = compile_selector(selector) if selector else None
        return StreamCursor(self._views, topic, offset, options, compiled, call)

    def source(self, priority: int, options: ConsumerOptions | None = None) -> MessageSource:
        raise NotForStreams("taking single messages")

    def ack_timeout_ms(self) -> int:
        own_ms = self._row.subscription_config.declared.ack_timeout_ms
        timeout_ms = min(filter(None, (own_ms, self._policy_timeout_ms())), default=0)
        return max(timeout_ms, LEASE_MS_MIN) if timeout_ms else 0

    def settings(self) -> pb.QueueInfo:
        info = super().settings()
        altered = altered_limits(info.config, self._row.topic_config)
        if altered.ByteSize():
            info.policy.CopyFrom(altered)
        return info

    async def confirm(self, spec: QueueSpec, call: Call) -> pb.QueueInfo | None:
        info = await super().confirm(replace(spec, policy=None), call)
        if info is None or spec.policy is None:
            return info
        if altered_limits(info.config, spec.topic_config) != info.policy:
            raise bad_config("policy", "cannot change a stream queue; alter its topic instead")
        return info

    async def purge(self, call: Call, consent: bytes = b"") -> int | None:
        raise NotForStreams("purging")

    def _policy_timeout_ms(self) -> int:
        catalog = self._services.router.catalog
        policies = policies_of(catalog)
        topic = catalog.topic_by_id(self.storage_id)
        if topic is None or not policies.sets("ack_timeout_ms"):
            return 0
        settings = stream_timeout(policies.matching(topic_subject(catalog, topic)))
        return int(settings["ack_timeout_ms"].value) if settings else 0

    def _settings_in_force(self) -> None:
        """Returns None, because a stream has no leases, dead letters or expiry."""

    async def _counted(
        self, operation: Counting, request: CountQueueRequest, call: Call, deadline: Deadline
    ) -> pb.QueueInfo | None:
        """Only counts, whatever the operation, since a stream is never deleted automatically."""
        info = await super()._counted(self._views.count, request, call, deadline)
        if info is None:
            return None
        if (consumers := await self._views.count_consumers(self.storage_id, deadline)) is None:
            info.ClearField("consumers")
        else:
            info.consumers = consumers
        return info
