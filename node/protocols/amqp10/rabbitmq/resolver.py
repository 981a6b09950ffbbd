"""Attaches links to RabbitMQ's addresses, and creates the queues of dynamic links.

A *dynamic* link has no address, and asks the node to create a queue for it. An `Address` without an
exchange stands for the queue that its `key` names. `link.reply` begins with copies of the client's
source and target, and is changed to state what takes effect.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

from node.api.queues.named_queues import QueueHandle
from node.base.rpc.errors import RequestRefused, ignoring
from node.protocols.amqp import methods as m
from node.protocols.amqp.errors import not_found
from node.protocols.amqp.exchanges import Exchanges
from node.protocols.amqp.parts import Waiting
from node.protocols.amqp.queues import declare_queue, find_queue
from node.protocols.amqp.topology import retrying
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Array, Described, Symbol, ULong
from node.protocols.amqp10.consuming import QueueSource
from node.protocols.amqp10.errors import Amqp10Error, Condition
from node.protocols.amqp10.filters import apply_selector
from node.protocols.amqp10.link_properties import consumer_priority, ignored_settings
from node.protocols.amqp10.publishing import ExchangeTarget
from node.protocols.amqp10.rabbitmq.addresses import (
    MANAGEMENT,
    Address,
    checked_name,
    invalid,
    is_rabbitmq_address,
    parse_address,
    queue_address,
)
from node.protocols.amqp10.rabbitmq.management import PairKey, RequestTarget, ResponseSource
from node.protocols.amqp10.sections import Properties
from node.protocols.amqp10.stream_filters import stream_filter_kinds
from node.protocols.amqp10.streams import StreamSource
from node.protocols.amqp10.termini import (
    Peer,
    Resolver,
    SourceLink,
    SourceTerminus,
    TargetLink,
    TargetTerminus,
)
from quorumq.v1.queues_pb2 import DeleteQueueRequest
from quorumq.v1.routing_pb2 import Binding

_VOLATILE_QUEUE = "rabbitmq:volatile-queue"
_DELETE_ON_CLOSE = Described(ULong(0x2B), [])


class RabbitResolver(Resolver):
    """Declines the anonymous terminus and JMS's destinations, which `DestinationResolver` takes."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._api = peer.parts.api
        self._management_responses: dict[PairKey, ResponseSource] = {}

    async def open(self, reply: p.Open) -> None:
        offered = reply.offered_capabilities
        reply.offered_capabilities = (*offered, "LINK_PAIR_V1_0", "ANONYMOUS-RELAY")

    async def target(self, link: TargetLink) -> TargetTerminus | None:
        wanted = link.reply.target
        if not isinstance(wanted, p.Target):
            return None
        if wanted.dynamic:
            is_jms = {"temporary-queue", "temporary-topic"} & set(wanted.capabilities)
            return None if is_jms else await self._dynamic_target(link, wanted)
        if wanted.address == MANAGEMENT:
            return RequestTarget(link, self._management_responses)
        if not (wanted.address and is_rabbitmq_address(wanted.address)):
            return None
        target = AddressedTarget(link, await self._parse_and_declare(wanted.address))
        await retrying(target.start)
        return target

    async def source(self, link: SourceLink) -> SourceTerminus | None:
        wanted = link.reply.source
        if wanted is None:
            return None
        if wanted.dynamic:
            is_jms = "temporary-topic" in wanted.capabilities
            return None if is_jms else await self._dynamic_source(link, wanted)
        if wanted.address == MANAGEMENT:
            return ResponseSource(link, self._management_responses)
        if not (wanted.address and is_rabbitmq_address(wanted.address)):
            stream = await self._filtered_stream(link.attach.source)
            return None if stream is None else await self._consume(link, stream)
        address = await self._parse_and_declare(wanted.address)
        if address.exchange:
            return await self._consume_exchange(link, address)
        return await self._consume(link, await self._find(address.key))

    async def _filtered_stream(self, source: p.Source | None) -> QueueHandle | None:
        """Returns the stream that a link with stream filters gives by its bare name, as RabbitMQ
        allows. Any other such address is one of ActiveMQ's destinations."""
        if source is None or not source.address or not stream_filter_kinds(source.filter):
            return None
        peer = self._peer
        name = source.address.removeprefix("queue://")
        # The destination model checks its own rights, such as those on a topic.
        with ignoring("PERMISSION_DENIED", "BAD_NAME"):
            queue = await retrying(
                lambda: self._api.queues.open(name, peer.new_context(), peer.queue_owner())
            )
            if queue is not None and queue.is_stream:
                return queue
        return None

    async def _parse_and_declare(self, text: str) -> Address:
        address = parse_address(text)
        if address.creates_queue:
            await retrying(partial(self._create_if_missing, address.key))
        return address

    async def _create_if_missing(self, name: str) -> None:
        peer = self._peer
        if await self._api.queues.open(name, peer.new_context(), peer.queue_owner()) is None:
            with ignoring("ALREADY_EXISTS"):
                await declare_queue(self._api, peer, m.QueueDeclare(queue=name, durable=True), name)

    async def _find(self, name: str) -> QueueHandle:
        return await retrying(partial(find_queue, self._api, self._peer, name))

    async def _consume(
        self, link: SourceLink, queue: QueueHandle, source_class: type[QueueSource] = QueueSource
    ) -> QueueSource:
        assert link.reply.source is not None
        if queue.is_stream:
            source_class = StreamSource
        elif link.reply.source.distribution_mode == "copy":
            text = "to browse a queue, use the address queue://NAME"
            raise Amqp10Error(Condition.NOT_IMPLEMENTED, text)
        if not link.is_presettled:
            link.reply.snd_settle_mode = p.SENDS_UNSETTLED
        priority = consumer_priority(link.attach)
        source = source_class(link, queue, priority=priority, selector=apply_selector(link))
        await source.start()
        source.report_ignored(ignored_settings(link))
        return source

    # --- queues that end with their link

    async def _dynamic_target(self, link: TargetLink, reply: p.Target) -> TargetTerminus:
        async with self._new_queue() as name:
            describe_dynamic(reply, queue_address(name))
            target = _OwningTarget(link, Address("", name))
            await retrying(target.start)
            return target

    async def _dynamic_source(self, link: SourceLink, reply: p.Source) -> QueueSource:
        reply.distribution_mode = "move"
        if _VOLATILE_QUEUE not in reply.capabilities:
            async with self._new_queue() as name:
                describe_dynamic(reply, queue_address(name))
                return await self._consume(link, await self._find(name), _OwningSource)
        return await self._direct_reply_source(link, reply)

    async def _direct_reply_source(self, link: SourceLink, reply: p.Source) -> QueueSource:
        """Serves direct reply-to, which RabbitMQ calls a volatile queue."""
        if not link.is_presettled:
            raise Amqp10Error(Condition.NOT_IMPLEMENTED, "direct replies must be sent settled")
        mailbox = self._api.queues.open_replies(self._peer.queue_owner())
        describe_dynamic(reply, queue_address(mailbox.name))
        source = QueueSource(link, mailbox)
        await source.start()
        return source

    async def _consume_exchange(self, link: SourceLink, address: Address) -> QueueSource:
        if not address.is_legacy:
            raise invalid("an exchange cannot be a source: bind a queue to it")
        async with self._new_queue() as name:
            binding = Binding(source=address.exchange, queue=name, routing_key=address.key)
            await retrying(partial(Exchanges(self._api, self._peer).bind, binding))
            source = await self._consume(link, await self._find(name), _OwningSource)
        ignored = ignored_settings(link)
        self._api.ignored_settings.of_exchange(address.exchange, ignored, self._peer.context)
        return source

    @asynccontextmanager
    async def _new_queue(self) -> AsyncIterator[str]:
        """Declares an exclusive, server-named queue, and deletes it if the block fails."""
        peer = self._peer
        name = peer.parts.new_queue_name(peer.context)
        method = m.QueueDeclare(exclusive=True)
        await retrying(partial(declare_queue, self._api, peer, method, name))
        try:
            yield name
        except Exception:
            await _delete_queue(peer, name)
            raise


class AddressedTarget(ExchangeTarget):
    """Publishes to its link's address, and fails the link if that queue or exchange is deleted."""

    def __init__(self, link: TargetLink, address: Address) -> None:
        super().__init__(link, partial(_exchange_and_key, address))
        self._address = address

    async def start(self) -> None:
        """Routes an empty message, which needs exactly the rights of publishing."""
        await super().start()
        exchange, key, _, _ = self._address
        try:
            route = await self.publisher.look_up(exchange, (key,), tuple)  # no headers
            if not (exchange or route.is_routed):
                raise not_found("queue", key, self._link.peer.context.namespace)
        except BaseException as failure:
            self.publisher.close()
            if _is_missing_exchange(failure):
                raise self._no_exchange() from None
            raise

    def _release(self, delivery: int, state: p.DeliveryState) -> None:
        super()._release(delivery, state)
        if not self._address.exchange:
            text = f"the queue '{self._address.key}' has been deleted"
            self._link.fail(Amqp10Error(Condition.RESOURCE_DELETED, text))

    def _reject(self, deliveries: list[int], failure: Exception) -> None:
        if _is_missing_exchange(failure):
            self._link.settle(deliveries, p.RELEASED)
            self._link.fail(self._no_exchange())
        else:
            super()._reject(deliveries, failure)

    def _no_exchange(self) -> Exception:
        return not_found("exchange", self._address.exchange, self._link.peer.context.namespace)


class _OwningTarget(AddressedTarget):
    """Deletes its queue when the link ends."""

    def close(self, is_closed: bool) -> Waiting:
        super().close(is_closed)
        return _delete_queue(self._link.peer, self._address.key)


class _OwningSource(QueueSource):
    """Deletes its queue when the link ends."""

    def close(self, is_closed: bool) -> Waiting:
        return _delete_queue(self._link.peer, self._queue.name)


def relayed_address(properties: Properties) -> tuple[str, str]:
    """Returns the exchange and the routing key of a message for the anonymous terminus."""
    if not properties.to:
        text = "anonymous terminus requires 'to' address to be set"
        raise Amqp10Error(Condition.PRECONDITION_FAILED, text)
    try:
        return _exchange_and_key(parse_address(properties.to), properties)
    except Amqp10Error as error:
        raise Amqp10Error(Condition.PRECONDITION_FAILED, f"bad 'to': {error.text}") from None


def _exchange_and_key(address: Address, properties: Properties) -> tuple[str, str]:
    if address.is_legacy and not address.key:
        return address.exchange, checked_name(properties.subject or "")
    return address.exchange, address.key


def _is_missing_exchange(failure: BaseException) -> bool:
    return isinstance(failure, RequestRefused) and failure.reason == "EXCHANGE_NOT_FOUND"


def describe_dynamic(reply: p.Source | p.Target, address: str, mode: str = "move") -> None:
    """Tells the client the address that was created for its dynamic link."""
    reply.address = address
    reply.durable = 0
    reply.expiry_policy = "link-detach"
    reply.timeout = 0
    reply.dynamic_node_properties = {
        "lifetime-policy": _DELETE_ON_CLOSE,
        "supported-dist-modes": Array(Symbol, [mode]),
    }


async def _delete_queue(peer: Peer, name: str) -> None:
    owner = peer.queue_owner()
    if any(queue.name == name for queue in owner.queues):
        with suppress(RequestRefused):  # The queue then ends with its connection.
            request = DeleteQueueRequest(name=name)
            await peer.parts.api.queues.delete_queue(request, peer.new_context(), owner)
