"""Executes the methods that manage exchanges and bindings."""

from __future__ import annotations

from functools import partial
from itertools import islice

from node.api.broker import BrokerApi
from node.api.exchanges.calls import ARGUMENTS_READ_MAX
from node.base.rpc.errors import RequestRefused, ignoring
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import DECLARABLE_TYPES, exchange_config, unrecorded
from node.protocols.amqp.declarations import (
    REPLY_QUEUE,
    RESERVED_PREFIX,
    rabbitmq_texts,
    reserved_text,
    stripped,
)
from node.protocols.amqp.errors import (
    AmqpError,
    access_refused,
    not_found,
    precondition_failed,
    resource,
)
from node.protocols.amqp.parts import AmqpParts, ChannelLink, Declarer
from node.protocols.amqp.queues import owns_queue
from node.protocols.amqp.record_headers import headers_of
from quorumq.v1 import routing_pb2 as pb


class Exchanges:
    """Manages exchanges and bindings for a connection of either AMQP version. Each method may be
    repeated after a failure whose outcome is unknown."""

    def __init__(self, api: BrokerApi, connection: Declarer) -> None:
        self._api = api
        self._connection = connection

    async def declare(self, method: m.ExchangeDeclare) -> None:
        context = self._connection.new_context()
        routing = self._api.routing
        if not (method.passive or method.type in DECLARABLE_TYPES):
            raise precondition_failed(f"unknown exchange type '{method.type}'")
        name = named_exchange(method.exchange)
        with rabbitmq_texts("exchange", name, context.namespace):
            if method.passive:
                await routing.get_exchange(pb.GetExchangeRequest(name=name), context)
                return
            if name.startswith(RESERVED_PREFIX) and not await self._exists(name):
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
        ignored = unrecorded(method.arguments, config.arguments_json)
        self._api.ignored_settings.of_exchange(name, ignored, context)

    async def delete(self, exchange: str, *, if_unused: bool = False) -> None:
        name = named_exchange(exchange)
        context = self._connection.new_context()
        what = resource("exchange", name, context.namespace)
        if name.startswith(RESERVED_PREFIX):
            raise access_refused(f"deletion of system {what} not allowed")
        request = pb.DeleteExchangeRequest(name=name, if_unused=if_unused)
        try:
            await self._api.routing.delete_exchange(request, context)
        except RequestRefused as refused:
            if refused.reason == "OPERATION_CONFLICT" and if_unused:
                raise precondition_failed(f"{what} in use") from None
            raise

    async def bind(self, binding: pb.Binding) -> None:
        context = self._connection.new_context()
        owns = await self._owns_bound_queue(binding)
        try:
            request = pb.BindRequest(bindings=[binding])
            await self._api.routing.bind(request, context, owns_queue=owns)
        except RequestRefused as refused:
            if refused.reason not in ("EXCHANGE_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND"):
                raise
            missing = ("queue", binding.queue) if binding.queue else ("exchange", binding.exchange)
            if not await self._exists(binding.source):
                missing = "exchange", binding.source
            raise not_found(*missing, context.namespace) from None

    async def unbind(self, binding: pb.Binding) -> None:
        try:
            owns = await self._owns_bound_queue(binding)
        except AmqpError:
            # As in RabbitMQ, another connection's queue matters only if it has the binding.
            if _arguments_of(binding) in map(_arguments_of, await self.bindings_like(binding)):
                raise
            return
        request = pb.UnbindRequest(bindings=[binding])
        await self._api.routing.unbind(request, self._connection.new_context(), owns_queue=owns)

    async def bindings_like(self, binding: pb.Binding) -> list[pb.Binding]:
        """Returns the bindings that differ from this one at most in their arguments."""
        context = self._connection.new_context()
        request = pb.ListBindingsRequest(
            namespace=context.namespace,
            source=binding.source,
            queue=binding.queue or None,
            exchange=binding.exchange or None,
            page_size=1_000,
        )
        matching: list[pb.Binding] = []
        while True:
            page = await self._api.routing.list_bindings(request, context)
            matching += [one for one in page.bindings if one.routing_key == binding.routing_key]
            if not page.next_page_token:
                return matching
            request.page_token = page.next_page_token

    async def _owns_bound_queue(self, binding: pb.Binding) -> bool:
        """Raises AmqpError if the queue is another connection's exclusive queue."""
        return bool(binding.queue) and await owns_queue(self._api, self._connection, binding.queue)

    async def _exists(self, name: str) -> bool:
        request = pb.GetExchangeRequest(name=name)
        with ignoring("EXCHANGE_NOT_FOUND"):
            await self._api.routing.get_exchange(request, self._connection.new_context())
            return True
        return False


class ExchangeMethods:
    """Answers the methods of AMQP 0-9-1."""

    def __init__(self, parts: AmqpParts) -> None:
        self._exchanges = partial(Exchanges, parts.api)

    async def declare(self, channel: ChannelLink, method: m.ExchangeDeclare) -> m.ExchangeDeclareOk:
        await self._exchanges(channel.connection).declare(method)
        return m.ExchangeDeclareOk()

    async def delete(self, channel: ChannelLink, method: m.ExchangeDelete) -> m.ExchangeDeleteOk:
        await self._exchanges(channel.connection).delete(
            method.exchange, if_unused=method.if_unused
        )
        return m.ExchangeDeleteOk()

    async def bind_queue(self, channel: ChannelLink, method: m.QueueBind) -> m.QueueBindOk:
        await self._exchanges(channel.connection).bind(_queue_binding(channel, method))
        return m.QueueBindOk()

    async def unbind_queue(self, channel: ChannelLink, method: m.QueueUnbind) -> m.QueueUnbindOk:
        await self._exchanges(channel.connection).unbind(_queue_binding(channel, method))
        return m.QueueUnbindOk()

    async def bind(self, channel: ChannelLink, method: m.ExchangeBind) -> m.ExchangeBindOk:
        await self._exchanges(channel.connection).bind(_exchange_binding(method))
        return m.ExchangeBindOk()

    async def unbind(self, channel: ChannelLink, method: m.ExchangeUnbind) -> m.ExchangeUnbindOk:
        await self._exchanges(channel.connection).unbind(_exchange_binding(method))
        return m.ExchangeUnbindOk()


def named_exchange(given: str) -> str:
    if not (name := stripped(given)):
        raise access_refused("operation not permitted on the default exchange")
    return name


def _queue_binding(channel: ChannelLink, method: m.QueueBind | m.QueueUnbind) -> pb.Binding:
    queue = channel.queue_name(method.queue)
    if queue.startswith(REPLY_QUEUE):
        raise access_refused("cannot bind or unbind to a volatile (direct reply-to) queue")
    return pb.Binding(
        source=named_exchange(method.exchange),
        queue=queue,
        # If both are empty, AMQP takes the channel's last declared queue for the key too.
        routing_key=method.routing_key if method.queue or method.routing_key else queue,
        arguments=islice(headers_of(method.arguments), ARGUMENTS_READ_MAX),
    )


def _arguments_of(binding: pb.Binding) -> dict[str, bytes]:
    return {one.name: one.value for one in binding.arguments}


def _exchange_binding(method: m.ExchangeBind | m.ExchangeUnbind) -> pb.Binding:
    return pb.Binding(
        source=named_exchange(method.source),
        exchange=named_exchange(method.destination),
        routing_key=method.routing_key,
        arguments=islice(headers_of(method.arguments), ARGUMENTS_READ_MAX),
    )
