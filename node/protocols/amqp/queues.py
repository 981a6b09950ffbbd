"""Finds the queue that a client names, and executes queue.declare, purge and delete."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.queues.arguments import queue_type
from node.api.queues.named_queues import QueueHandle, QueueLocked, QueueOwner
from node.api.queues.streams import NotForStreams
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import (
    InvalidArgument,
    MaxAgeWithoutStream,
    queue_config,
    unrecorded,
)
from node.protocols.amqp.declarations import (
    REPLY_QUEUE,
    RESERVED_PREFIX,
    rabbitmq_texts,
    reserved_text,
    stripped,
)
from node.protocols.amqp.errors import (
    access_refused,
    not_for_streams,
    not_found,
    queue_locked,
)
from node.protocols.amqp.parts import AmqpParts, ChannelLink, Declarer
from quorumq.v1 import queues_pb2 as pb

_COUNT_MAX = 2**32 - 1
_STRATEGY = "x-dead-letter-strategy"
# NServiceBus 7 to 9 declares this stream to test for at-least-once dead-lettering, which RabbitMQ
# ties to its streams. It never uses the stream, and earlier releases have created an ordinary queue
# in its place, with which the declaration must stay equivalent.
_NSERVICEBUS_PROBE = "nsb.v2.verify-stream-flag-enabled"

_Counts = tuple[int, int]  # ready messages and consumers


async def owns_queue(api: BrokerApi, connection: Declarer, name: str) -> bool:
    """Raises AmqpError RESOURCE_LOCKED if another connection has the queue."""
    context = connection.new_context()
    try:
        return await api.queues.owns(name, context, connection.queue_owner())
    except QueueLocked:
        raise queue_locked(name, context.namespace) from None


async def find_queue(api: BrokerApi, connection: Declarer, name: str) -> QueueHandle:
    """Raises AmqpError NOT_FOUND or RESOURCE_LOCKED, or RequestRefused."""
    context = connection.new_context()
    try:
        queue = await api.queues.open(name, context, connection.queue_owner()) if name else None
    except QueueLocked:
        raise queue_locked(name, context.namespace) from None
    if queue is None:
        raise not_found("queue", name, context.namespace)
    return queue


async def declare_queue(
    api: BrokerApi, connection: Declarer, method: m.QueueDeclare, name: str
) -> pb.DeclareQueueResponse:
    """`name` is the client's name for the queue, or a generated one."""
    context = connection.new_context()
    is_generated = not stripped(method.queue)
    if not is_generated and name.startswith(RESERVED_PREFIX):
        raise access_refused(reserved_text("queue", name))
    # A conflict with an exclusive queue takes precedence over invalid arguments.
    if await owns_queue(api, connection, name) and not method.exclusive:
        raise queue_locked(name, context.namespace)
    if name == _NSERVICEBUS_PROBE:
        method = replace(method, arguments={})
    owner = connection.queue_owner() if method.exclusive else None
    return await apply_declaration(api, method, name, context, owner)


async def apply_declaration(
    api: BrokerApi,
    method: m.QueueDeclare,
    name: str,
    context: RequestContext,
    owner: QueueOwner | None = None,
    *,
    replaces_arguments: bool = False,
) -> pb.DeclareQueueResponse:
    """Declares a queue for AMQP or the management API, and reports the ignored arguments.

    As in RabbitMQ, an existing queue ignores `x-max-age`, and a classic one another strategy.
    """
    is_generated = name.startswith(RESERVED_PREFIX)
    default_type = "" if is_generated else api.virtual_hosts.default_queue_type(context.namespace)
    config_of = partial(
        queue_config,
        durable=method.durable and not method.exclusive,
        auto_delete=method.auto_delete,
        default_type=default_type,
    )

    async def declare(config: pb.QueueConfig) -> pb.DeclareQueueResponse:
        request = pb.DeclareQueueRequest(name=name, namespace=context.namespace, config=config)
        return await api.queues.declare_queue(
            request,
            context,
            owner,
            is_server_named=is_generated,
            replaces_arguments=replaces_arguments,
        )

    arguments = dict(method.arguments)
    try:
        config = config_of(arguments)
    except MaxAgeWithoutStream as error:
        if await api.queues.open(name, context, owner) is None:
            raise
        del arguments[error.name]
        config = config_of(arguments)
    is_at_least_once = config.dead_letter_strategy == pb.DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
    if is_at_least_once and owner is not None and not await api.queues.owns(name, context, owner):
        raise InvalidArgument(_STRATEGY, "an exclusive queue does not support it")
    try:
        response = await declare(config)
    except RequestRefused as refused:
        fields = [violation.field for violation in refused.error.field_violations]
        if fields != ["config.dead_letter_strategy"] or queue_type(config) != "classic":
            raise
        del arguments[_STRATEGY]
        response = await declare(config_of(arguments))
    ignored = [key for key in method.arguments if key not in arguments]
    ignored += unrecorded(arguments, config.arguments_json)
    if ignored and not is_generated:
        api.ignored_settings.of_queue(name, ignored, context)
    return response


class QueueMethods:
    """Each method may be repeated after a failure whose outcome is unknown."""

    def __init__(self, parts: AmqpParts) -> None:
        self._api = parts.api

    async def declare(
        self, channel: ChannelLink, method: m.QueueDeclare, name: str
    ) -> m.QueueDeclareOk:
        """`name` is the client's name for the queue, or a generated one."""
        connection = channel.connection
        namespace = connection.context.namespace
        with rabbitmq_texts("queue", name, namespace):
            if name.startswith(REPLY_QUEUE):
                if name != REPLY_QUEUE and not await self._api.queues.reply_exists(name):
                    raise not_found("queue", name, namespace)
                counts = 0, 1
            elif method.passive:
                counts = await self._describe(connection, name)
            else:
                info = (await declare_queue(self._api, connection, method, name)).queue
                counts = info.ready_messages, info.consumers
        channel.last_queue = name
        ready_messages, consumers = counts
        return m.QueueDeclareOk(
            queue=name, message_count=min(ready_messages, _COUNT_MAX), consumer_count=consumers
        )

    async def _describe(self, connection: Declarer, name: str) -> _Counts:
        if not name:
            raise not_found("queue", name, connection.context.namespace)
        request = pb.GetQueueRequest(name=name, renew=True)
        owner = connection.queue_owner()
        info = (await self._api.queues.get_queue(request, connection.new_context(), owner)).queue
        return info.ready_messages, info.consumers

    async def purge(self, channel: ChannelLink, method: m.QueuePurge) -> m.QueuePurgeOk:
        name = channel.queue_name(method.queue)
        context = channel.connection.new_context()
        request = pb.PurgeQueueRequest(name=name, namespace=context.namespace)
        owner = channel.connection.queue_owner()
        with rabbitmq_texts("queue", name, context.namespace):
            try:
                response = await self._api.queues.purge_with_letters(request, context, owner)
            except NotForStreams:
                raise not_for_streams("queue.purge", name, context.namespace) from None
        return m.QueuePurgeOk(message_count=min(response.purged_messages, _COUNT_MAX))

    async def delete(self, channel: ChannelLink, method: m.QueueDelete) -> m.QueueDeleteOk:
        name = channel.queue_name(method.queue)
        context = channel.connection.new_context()
        request = pb.DeleteQueueRequest(
            name=name,
            namespace=context.namespace,
            if_unused=method.if_unused,
            if_empty=method.if_empty,
        )
        owner = channel.connection.queue_owner()
        with rabbitmq_texts("queue", name, context.namespace):
            response = await self._api.queues.delete_queue(
                request, context, owner, spares_letters=True
            )
        return m.QueueDeleteOk(message_count=min(response.deleted_messages, _COUNT_MAX))
