"""Executes the methods that manage exchanges and bindings."""

from __future__ import annotations

from itertools import islice

from node.api.exchanges.calls import ARGUMENTS_READ_MAX
from node.base.rpc.errors import RequestRefused, ignoring
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import DECLARABLE_TYPES, exchange_config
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
    resource,
)
from node.protocols.amqp.parts import AmqpParts, ChannelLink
from node.protocols.amqp.queues import owns_queue
from node.protocols.amqp.record_headers import headers_of
from quorumq.v1 import routing_pb2 as pb


class ExchangeMethods:
    """Each method may be repeated after a failure whose outcome is unknown."""

    def __init__(self, parts: AmqpParts) -> None:
        self._api = parts.api

    async def declare(self, channel: ChannelLink, method: m.ExchangeDeclare) -> m.ExchangeDeclareOk:
        context, routing = channel.connection.new_context(), self._api.routing
        if not (method.passive or method.type in DECLARABLE_TYPES):
            raise precondition_failed(f"unknown exchange type '{method.type}'")
        name = _named_exchange(method.exchange)
        with rabbitmq_texts("exchange", name, context.namespace):
            if method.passive:
                await routing.get_exchange(pb.GetExchangeRequest(name=name), context)
                return m.ExchangeDeclareOk()
            if name.startswith(RESERVED_PREFIX) and not await self._exists(channel, name):
                raise access_refused(reserved_text("exchange", name))
            config = exchange_config(
                method.type,
                method.arguments,
                durable=method.durable,
                auto_delete=method.auto_delete,
                internal=method.internal,
            )
            request = pb.DeclareExchangeRequest(name=name, config=config)
            await routing.declare_exchange(request, context)
        return m.ExchangeDeclareOk()

    async def delete(self, channel: ChannelLink, method: m.ExchangeDelete) -> m.ExchangeDeleteOk:
        name, context = _named_exchange(method.exchange), channel.connection.new_context()
        what = resource("exchange", name, context.namespace)
        if name.startswith(RESERVED_PREFIX):
            raise access_refused(f"deletion of system {what} not allowed")
        request = pb.DeleteExchangeRequest(name=name, if_unused=method.if_unused)
        try:
            await self._api.routing.delete_exchange(request, context)
        except RequestRefused as refused:
            if refused.reason == "OPERATION_CONFLICT" and method.if_unused:
                raise precondition_failed(f"{what} in use") from None
            raise
        return m.ExchangeDeleteOk()

    async def bind_queue(self, channel: ChannelLink, method: m.QueueBind) -> m.QueueBindOk:
        binding = _queue_binding(channel, method)
        await self._bind(channel, binding, await self._owns(channel, binding))
        return m.QueueBindOk()

    async def unbind_queue(self, channel: ChannelLink, method: m.QueueUnbind) -> m.QueueUnbindOk:
        binding = _queue_binding(channel, method)
        try:
            await self._unbind(channel, binding, await self._owns(channel, binding))
        except AmqpError as error:
            # As in RabbitMQ, another connection's queue matters only if it has the binding.
            if error.code != ReplyCode.RESOURCE_LOCKED or await self._may_exist(channel, binding):
                raise
        return m.QueueUnbindOk()

    async def bind(self, channel: ChannelLink, method: m.ExchangeBind) -> m.ExchangeBindOk:
        await self._bind(channel, _exchange_binding(method))
        return m.ExchangeBindOk()

    async def unbind(self, channel: ChannelLink, method: m.ExchangeUnbind) -> m.ExchangeUnbindOk:
        await self._unbind(channel, _exchange_binding(method))
        return m.ExchangeUnbindOk()

    async def _owns(self, channel: ChannelLink, binding: pb.Binding) -> bool:
        return await owns_queue(self._api, channel.connection, binding.queue)

    async def _may_exist(self, channel: ChannelLink, binding: pb.Binding) -> bool:
        context = channel.connection.new_context()
        request = pb.ListBindingsRequest(
            namespace=context.namespace, source=binding.source, queue=binding.queue, page_size=1_000
        )
        page = await self._api.routing.list_bindings(request, context)
        return _match_of(binding) in map(_match_of, page.bindings) or bool(page.next_page_token)

    async def _bind(self, channel: ChannelLink, binding: pb.Binding, owns: bool = False) -> None:
        context = channel.connection.new_context()
        try:
            request = pb.BindRequest(bindings=[binding])
            await self._api.routing.bind(request, context, owns_queue=owns)
        except RequestRefused as refused:
            if refused.reason not in ("EXCHANGE_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND"):
                raise
            missing = ("queue", binding.queue) if binding.queue else ("exchange", binding.exchange)
            if not await self._exists(channel, binding.source):
                missing = "exchange", binding.source
            raise not_found(*missing, context.namespace) from None

    async def _unbind(self, channel: ChannelLink, binding: pb.Binding, owns: bool = False) -> None:
        request, context = pb.UnbindRequest(bindings=[binding]), channel.connection.new_context()
        await self._api.routing.unbind(request, context, owns_queue=owns)

    async def _exists(self, channel: ChannelLink, name: str) -> bool:
        request = pb.GetExchangeRequest(name=name)
        with ignoring("EXCHANGE_NOT_FOUND"):
            await self._api.routing.get_exchange(request, channel.connection.new_context())
            return True
        return False


def _named_exchange(given: str) -> str:
    if not (name := stripped(given)):
        raise access_refused("operation not permitted on the default exchange")
    return name


def _queue_binding(channel: ChannelLink, method: m.QueueBind | m.QueueUnbind) -> pb.Binding:
    queue = channel.queue_name(method.queue)
    if queue.startswith(REPLY_QUEUE):
        raise access_refused("cannot bind or unbind to a volatile (direct reply-to) queue")
    return pb.Binding(
        source=_named_exchange(method.exchange),
        queue=queue,
        routing_key=method.routing_key if method.queue or method.routing_key else queue,
        arguments=islice(headers_of(method.arguments), ARGUMENTS_READ_MAX),
    )


def _match_of(binding: pb.Binding) -> tuple[str, dict[str, bytes]]:
    return binding.routing_key, {one.name: one.value for one in binding.arguments}


def _exchange_binding(method: m.ExchangeBind | m.ExchangeUnbind) -> pb.Binding:
    return pb.Binding(
        source=_named_exchange(method.source),
        exchange=_named_exchange(method.destination),
        routing_key=method.routing_key,
        arguments=islice(headers_of(method.arguments), ARGUMENTS_READ_MAX),
    )
