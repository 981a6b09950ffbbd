"""Attaches links to ActiveMQ's destinations, to the anonymous terminus and to coordinators.

`link.reply` is the attach that the node will send. Its source and target begin as copies of the
client's, so a `reply` is first read as the request, and then changed to state what takes effect.
"""

from __future__ import annotations

import re
from dataclasses import replace

from node.api.admin.connections.calls import client_text
from node.protocols.activemq.destinations.destination import Destination, Kind, parse_destination
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.activemq.destinations.service import Destinations
from node.protocols.amqp.topology import retrying
from node.protocols.amqp10 import filters, termini
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.activemq.address_options import with_address_options
from node.protocols.amqp10.activemq.client import JmsClient
from node.protocols.amqp10.activemq.sending import DestinationTarget, RelayTarget, is_destination
from node.protocols.amqp10.activemq.subscribing import DestinationSource
from node.protocols.amqp10.activemq.transactions import CoordinatorTarget
from node.protocols.amqp10.codec import Described, Symbol
from node.protocols.amqp10.errors import Amqp10Error, Condition, error_of
from node.protocols.amqp10.link_properties import consumer_priority, ignored_settings
from node.protocols.amqp10.publishing import ExchangeTarget
from node.protocols.amqp10.rabbitmq.resolver import describe_dynamic, relayed_address

_SOLE_CONNECTION = "sole-connection-for-container"
# Qpid JMS makes up such an id, which nobody else has, if its application sets no client id.
_GENERATED_ID = re.compile(r"ID:[0-9a-f-]{36}:[0-9]+")
_UNSETTLED_STATE = 2  # the durability of a terminus


class DestinationResolver(termini.Resolver):
    """Resolves the addresses that `RabbitResolver` declines.

    The connection's container id serves as its JMS client id.
    """

    def __init__(self, peer: termini.Peer, destinations: Destinations) -> None:
        self._peer = peer
        self._destinations = destinations
        self._connected: JmsClient | None = None

    @property
    def _client(self) -> JmsClient:
        """Joins the destination model on first use, which many connections never need."""
        if self._connected is None:
            self._connected = JmsClient(self._peer, self._destinations)
        return self._connected

    async def open(self, reply: p.Open) -> None:
        wanted = self._peer.open
        reply.offered_capabilities += ("DELAYED_DELIVERY",)
        if _SOLE_CONNECTION in wanted.desired_capabilities:
            reply.offered_capabilities += (_SOLE_CONNECTION,)
            if not _GENERATED_ID.fullmatch(wanted.container_id):
                await self._claim_client_id()

    async def close(self) -> None:
        if self._connected is not None:
            await self._connected.model.close()
            await self._connected.model.released()

    async def target(self, link: termini.TargetLink) -> termini.TargetTerminus | None:
        reply = link.reply.target
        if reply is None:
            return None
        if isinstance(reply, p.Coordinator):
            return CoordinatorTarget(link, self._client, reply)
        if reply.dynamic:
            return DestinationTarget(link, self._client, await self._create_temporary(reply))
        # This is the anonymous terminus: each message names its own destination or exchange.
        if not reply.address:
            exchanges = ExchangeTarget(link, relayed_address)
            await retrying(exchanges.start)
            return RelayTarget(link, self._client, exchanges)
        destination = _destination_of(reply)
        await self._client.model.prepare_producer(destination)
        return DestinationTarget(link, self._client, destination)

    async def source(self, link: termini.SourceLink) -> termini.SourceTerminus | None:
        reply = link.reply.source
        if reply is None:
            return await self._subscribe(link, await self._recover_durable(link))
        if "shared" in reply.capabilities:
            text = "shared subscriptions are not supported: use a virtual topic"
            raise Amqp10Error(Condition.NOT_IMPLEMENTED, text)
        if not reply.dynamic:
            return await self._subscribe_to(link, reply, _destination_of(reply))
        destination = await self._create_temporary(reply)
        try:
            return await self._subscribe_to(link, reply, destination)
        except Exception:
            await self._client.model.delete_destination(destination)
            raise

    async def _subscribe_to(
        self, link: termini.SourceLink, reply: p.Source, destination: Destination
    ) -> DestinationSource:
        of_link = _options(link, reply, destination)
        options = with_address_options(of_link, reply.address or "")
        if options.durable_name and _filters(options) != _filters(of_link):
            await self._refuse_replacement(options.durable_name, of_link)
        return await self._subscribe(link, options)

    async def _refuse_replacement(self, name: str, of_link: SubscribeOptions) -> None:
        """Other filters replace a durable subscription, and delete its messages. That must not
        happen to an unchanged client, whose subscription was created when the filters in an
        address were ignored."""
        try:
            stored = await self._client.model.find_durable(name, self._peer.open.container_id)
        except DestinationError as failure:
            if failure.problem is Problem.INVALID_DESTINATION:
                return
            raise
        if (stored.selector, stored.is_no_local) == _filters(of_link):
            text = (
                f"the durable subscription {name[:255]} exists without the filters in the address:"
                " consume its messages without them, and then unsubscribe"
            )
            raise Amqp10Error(Condition.PRECONDITION_FAILED, text)

    async def _subscribe(
        self, link: termini.SourceLink, options: SubscribeOptions
    ) -> DestinationSource:
        if options.durable_name:
            await self._claim_client_id()
        if options.is_browser:
            await self._peer.catch_up()
        if not link.is_presettled:
            link.reply.snd_settle_mode = p.SENDS_UNSETTLED
        name = client_text(link.attach.name)
        options = replace(options, name=name, is_own=self._client.has_sent)
        source = DestinationSource(link, self._client, options)
        await source.start()
        return source

    async def _claim_client_id(self) -> None:
        if self._client.model.client_id:
            return
        try:
            await self._client.model.claim_client_id(self._peer.open.container_id)
        except DestinationError as failure:
            error = error_of(failure)
            if error.condition is Condition.INVALID_FIELD:
                error.info["invalid-field"] = Symbol("container-id")
            raise error from None

    async def _create_temporary(self, reply: p.Source | p.Target) -> Destination:
        is_topic = "temporary-topic" in reply.capabilities
        kind = Kind.TEMPORARY_TOPIC if is_topic else Kind.TEMPORARY_QUEUE
        destination = Destination(kind, self._client.new_name())
        await self._client.model.create_temporary(destination)
        describe_dynamic(reply, str(destination), "copy" if is_topic else "move")
        return destination

    async def _recover_durable(self, link: termini.SourceLink) -> SubscribeOptions:
        """Answers a link without a source with the durable subscription of the link's name."""
        name = link.attach.name
        subscriber = await self._client.model.find_durable(name, self._peer.open.container_id)
        destination = Destination(Kind.TOPIC, ",".join(subscriber.topics))
        reply = link.reply.source = p.Source(
            address=destination.name,
            durable=_UNSETTLED_STATE,
            expiry_policy="never",
            distribution_mode="copy",
            default_outcome=p.DELIVERY_FAILED,
            outcomes=p.OUTCOMES,
            capabilities=("topic",),
        )
        if subscriber.selector:
            reply.filter["jms-selector"] = Described(filters.SELECTOR[0], subscriber.selector)
        if subscriber.is_no_local:
            reply.filter["no-local"] = Described(filters.NO_LOCAL[0], [])
        return SubscribeOptions(
            destination=destination,
            selector=subscriber.selector,
            is_no_local=subscriber.is_no_local,
            durable_name=name,
        )


def _destination_of(terminus: p.Source | p.Target) -> Destination:
    address = terminus.address or ""
    if not is_destination(address):
        raise Amqp10Error(Condition.INVALID_FIELD, f"bad address '{address[:255]}'")
    kind = Kind.TOPIC if "topic" in terminus.capabilities else Kind.QUEUE
    return parse_destination(address.partition("?")[0], kind)


def _options(
    link: termini.SourceLink, reply: p.Source, destination: Destination
) -> SubscribeOptions:
    """Returns the link's own options, and updates `reply` to state those that take effect."""
    has_topic = any(member.is_topic for member in destination.parts())
    is_browser = reply.distribution_mode == "copy" and not has_topic
    reply.distribution_mode = "copy" if is_browser or has_topic else "move"
    is_durable = bool(reply.durable) and destination.kind is Kind.TOPIC
    if has_topic:
        reply.expiry_policy = "never" if is_durable else "link-detach"
        reply.timeout = 0
    is_no_local = has_topic and filters.apply_filter(link, filters.NO_LOCAL) is not None
    selector = filters.apply_selector(link)
    return SubscribeOptions(
        destination=destination,
        selector=selector,
        priority=consumer_priority(link.attach),
        is_no_local=is_no_local,
        durable_name=link.attach.name if is_durable else "",
        is_browser=is_browser,
        ignored=tuple(ignored_settings(link)),
    )


def _filters(options: SubscribeOptions) -> tuple[str, bool]:
    return options.selector, options.is_no_local
