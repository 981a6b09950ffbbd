"""Executes queue.declare, queue.purge and queue.delete."""

from __future__ import annotations

from node.api.transient import MemoryQueue, QueueLocked
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import queue_config
from node.protocols.amqp.declarations import (
    REPLY_QUEUE,
    RESERVED_PREFIX,
    rabbitmq_texts,
    reserved_text,
    stripped,
)
from node.protocols.amqp.errors import (
    AmqpError,
    ReplyCode,
    access_refused,
    not_found,
    precondition_failed,
    queue_locked,
    resource,
)
from node.protocols.amqp.parts import AmqpParts, ChannelLink, ConnectionLink
from node.protocols.amqp.queue_lookup import find_exclusive, find_queue, owner_of
from quorumq.v1 import queues_pb2 as pb

_COUNT_MAX = 2**32 - 1

_Counts = tuple[int, int]  # ready messages and consumers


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
                if name != REPLY_QUEUE and not await self._api.transient.reply_exists(name):
                    raise not_found("queue", name, namespace)
                counts = 0, 1
            elif method.passive:
                counts = await self._describe(connection, name)
            elif stripped(method.queue).startswith(RESERVED_PREFIX):
                raise access_refused(reserved_text("queue", name))
            else:
                try:
                    counts = await self._create(connection, method, name)
                except QueueLocked:
                    raise queue_locked(name, namespace) from None
        channel.last_queue = name
        return m.QueueDeclareOk(
            queue=name, message_count=min(counts[0], _COUNT_MAX), consumer_count=counts[1]
        )

    async def _describe(self, connection: ConnectionLink, name: str) -> _Counts:
        queue = await find_queue(self._api, connection, name)
        if isinstance(queue, MemoryQueue):
            queue.touch()
            return queue.message_count, queue.consumer_count
        await self._api.consuming.quiesce(queue)
        request = pb.GetQueueRequest(name=name, renew=True)
        info = (await self._api.queues.get_queue(request, connection.new_context())).queue
        return info.ready_messages, info.consumers

    async def _create(
        self, connection: ConnectionLink, method: m.QueueDeclare, name: str
    ) -> _Counts:
        api, context = self._api, connection.new_context()
        # A conflict with an exclusive queue takes precedence over invalid arguments.
        if await find_exclusive(api, connection, name) is not None and not method.exclusive:
            raise queue_locked(name, context.namespace)
        config = queue_config(
            method.arguments,
            durable=method.durable and not method.exclusive,
            auto_delete=method.auto_delete,
        )
        if method.exclusive:
            queue, _ = await api.transient.declare(name, config, owner_of(api, connection), context)
            queue.touch()
            return queue.message_count, queue.consumer_count
        request = pb.DeclareQueueRequest(name=name, config=config)
        info = (await api.queues.declare_queue(request, context)).queue
        return info.ready_messages, info.consumers

    async def purge(self, channel: ChannelLink, method: m.QueuePurge) -> m.QueuePurgeOk:
        name, context = channel.queue_name(method.queue), channel.connection.new_context()
        with rabbitmq_texts("queue", name, context.namespace):
            queue = await find_queue(self._api, channel.connection, name)
            if isinstance(queue, MemoryQueue):
                count = await self._api.transient.purge(queue, context)
            else:
                await self._api.consuming.quiesce(queue)
                request = pb.PurgeQueueRequest(name=name)
                count = (await self._api.queues.purge_queue(request, context)).purged_messages
        return m.QueuePurgeOk(message_count=min(count, _COUNT_MAX))

    async def delete(self, channel: ChannelLink, method: m.QueueDelete) -> m.QueueDeleteOk:
        name, context = channel.queue_name(method.queue), channel.connection.new_context()
        try:
            queue = await find_queue(self._api, channel.connection, name)
        except AmqpError as error:
            if error.code is not ReplyCode.NOT_FOUND:
                raise
            return m.QueueDeleteOk()
        if isinstance(queue, MemoryQueue):
            what = resource("queue", name, context.namespace)
            if method.if_empty and queue.message_count:
                raise precondition_failed(f"{what} not empty")
            if method.if_unused and queue.consumer_count:
                raise precondition_failed(f"{what} in use")
            return m.QueueDeleteOk(message_count=await self._api.transient.delete(queue, context))
        request = pb.DeleteQueueRequest(
            name=name, if_unused=method.if_unused, if_empty=method.if_empty
        )
        with rabbitmq_texts("queue", name, context.namespace):
            await self._api.consuming.quiesce(queue)
            response = await self._api.queues.delete_queue(request, context)
        return m.QueueDeleteOk(message_count=min(response.deleted_messages, _COUNT_MAX))
