"""Publishes the messages of a link through exchanges. The default one reaches a queue by name.

Each message is parsed into a record, routed, and added to the publisher's batch or to a
transaction. The client then gets an *outcome*: accepted, released if no queue matches, or rejected.
`delivery` is the message's id on the link, or PRESETTLED if the client wants no outcome. `within`
is its transaction, if it has one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from node.api.exchanges.publishing import ExchangePublisher, RefusedByQueue, Route, RoutedMessage
from node.api.records import ExtraKeys, add_extra_keys
from node.base.filters.jms_fields import DEFAULT_PRIORITY
from node.base.records.wire_fields import field_head
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import LARGE_BYTES
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.amqp.parts import Waiting
from node.protocols.amqp.publishing import is_overflow
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.conversion.jms import RECURRENCE, ignored_annotations
from node.protocols.amqp10.errors import (
    Amqp10Error,
    Condition,
    ConnectionFailure,
    LinkFailure,
    SessionFailure,
    error_of,
)
from node.protocols.amqp10.messages import envelope_of, routing_headers, value_after
from node.protocols.amqp10.sections import Message, Properties
from node.protocols.amqp10.termini import (
    PRESETTLED,
    TargetLink,
    TargetTerminus,
    Transaction,
    transaction_of,
)
from quorumq.v1.records_pb2 import Header, Record

_REMEMBERED_BYTES_MAX = 512

# This returns the exchange and the routing key of a message. An exception rejects the message.
AddressOf = Callable[[Properties], tuple[str, str]]


_Headers = Callable[[], Iterable[Header]]


class _Routing(NamedTuple):
    """Holds the arguments of `ExchangePublisher.route` that do not depend on the body."""

    exchange: str
    keys: tuple[str, ...]
    headers: _Headers

    def of(self, data: bytes) -> tuple[str, tuple[str, ...], _Headers, Callable[[], Record]]:
        """Returns all arguments, for a serialized record."""
        return *self, partial(Record.FromString, data)


class ExchangeTarget(TargetTerminus):
    """Accepts a message when a majority has stored it, and releases one that no queue wants."""

    publisher: ExchangePublisher

    def __init__(self, link: TargetLink, address_of: AddressOf) -> None:
        self._link = link
        self._address_of = address_of
        self._activity = link.peer.context.client
        # Many publishers change only the body. This caches the bytes before the last message's
        # body, its routing, and its serialized record without the value.
        self._last_parsed: tuple[bytes, _Routing, bytes] | None = None
        self._last_priority: tuple[str, int] | None = None  # the last queue, and its default
        # The last message with ignored annotations, until its route proves the right to publish.
        self._unreported: tuple[_Routing, tuple[str, ...]] | None = None

    async def start(self) -> None:
        peer = self._link.peer
        self.publisher = await peer.parts.api.routing.open_publisher(peer.new_context())
        self.publisher.on_answers = self._answer

    def receive(self, delivery: int, payload: bytes, transaction: bytes | None) -> Waiting:
        """Takes a message. Returns an awaitable if it must wait for a turn, room or its route."""
        within = None if transaction is None else transaction_of(self._link.peer, transaction)
        value = None
        if self._last_parsed is not None:
            prefix, routing, fields = self._last_parsed
            value = value_after(prefix, payload)  # None unless only the body differs
        if value is None:
            try:
                routing, fields, value = self._open(payload)
            except Exception as failure:
                reject(self._link, [delivery], failure, within)
                return None
        # Serialized messages merge by concatenation.
        data = b"".join((field_head(Record.VALUE_FIELD_NUMBER, len(value)), value, fields))
        if within is not None:
            return self._add_within(within, delivery, routing, data)
        publisher = self.publisher
        is_quick = len(data) < LARGE_BYTES and (publisher.batch or publisher.has_room)
        route = publisher.route(*routing.of(data)) if is_quick else None
        if route:
            self._add(delivery, routing, route, data)
            return None
        return self._add_after_waiting(delivery, routing, data)

    def flush(self) -> Waiting:
        self.publisher.flush()
        return self.publisher.progress.so_far()

    def close(self, is_closed: bool) -> Waiting:
        self.publisher.close()
        return None

    def _open(self, payload: bytes) -> tuple[_Routing, bytes, bytes]:
        """Parses a message. Returns its routing, its serialized record fields, and its value."""
        message, record, value, prefix = envelope_of(payload)
        check_user_id(message.properties, self._link.peer.user)
        exchange, key = self._address_of(message.properties)
        record.subject = key
        if message.header.priority is None and not exchange:
            record.priority = self._default_priority(key)
        keys = (key, *_extra_routing_keys(message))
        if len(keys) > 1:
            add_extra_keys(record, ExtraKeys(keys[1:]))
        headers = message.annotations | message.application_properties
        routing = _Routing(exchange, keys, lambda: routing_headers(headers))
        if ignored := ignored_annotations(message, unsupported=RECURRENCE):
            self._unreported = routing, ignored
        fields = record.SerializeToString()
        if 0 < len(prefix) <= _REMEMBERED_BYTES_MAX:
            self._last_parsed = prefix, routing, fields
        return routing, fields, value

    def _default_priority(self, queue: str) -> int:
        """Returns JMS's default priority for a JMS queue, and otherwise 0.

        Messages sent to the queue's JMS address get that default, and would overtake these.
        """
        peer = self._link.peer
        if self._last_priority is not None:
            last_queue, priority = self._last_priority
            if last_queue == queue:
                return priority
        is_jms = peer.parts.api.destinations.directory.is_jms_queue(peer.context.namespace, queue)
        priority = DEFAULT_PRIORITY if is_jms else 0
        self._last_priority = queue, priority
        return priority

    async def _add_after_waiting(self, delivery: int, routing: _Routing, data: bytes) -> None:
        publisher = self.publisher
        if len(data) >= LARGE_BYTES:  # Each copy of such a message takes a time slice.
            await asyncio.sleep(0)
        if not publisher.has_room:
            await publisher.room()
        try:
            address = routing.of(data)
            route = publisher.route(*address) or await publisher.resolve(*address)
        except RequestRefused as refused:
            self._reject([delivery], refused)
        else:
            self._add(delivery, routing, route, data)

    def _add(self, delivery: int, routing: _Routing, route: Route, data: bytes) -> None:
        if self._unreported is not None:
            self._report_ignored(routing, route)
        self._activity.published += 1
        if route.extra_copies:
            self.publisher.set_answered(delivery != PRESETTLED)
        if not route.is_routed:
            self._release(delivery, p.RELEASED)
            delivery = PRESETTLED  # The publisher still counts the message, and charges for it.
        self.publisher.add((RoutedMessage(route, data),), delivery)

    def _add_within(
        self, within: Transaction, delivery: int, routing: _Routing, data: bytes
    ) -> Waiting:
        """Routes a message, and buffers it in the transaction."""

        def add(route: Route) -> None:
            self._report_ignored(routing, route)
            try:
                within.publish(RoutedMessage(route, data))
            except DestinationError as error:
                reject(self._link, [delivery], error, within)
            else:
                if route.is_routed:
                    self._link.settle([delivery], within.state_of(p.ACCEPTED))
                else:
                    self._release(delivery, within.state_of(p.RELEASED))

        async def resolve_and_add() -> None:
            try:
                add(await self.publisher.resolve(*routing.of(data)))
            except RequestRefused as refused:
                reject(self._link, [delivery], refused, within)

        if (known_route := self.publisher.route(*routing.of(data))) is None:
            return resolve_and_add()
        add(known_route)
        return None

    def _report_ignored(self, routing: _Routing, route: Route) -> None:
        unreported_routing, names = self._unreported or (None, ())
        if unreported_routing is not routing or not route.is_routed:
            return
        self._unreported = None
        peer = self._link.peer
        events = peer.parts.api.ignored_settings
        if routing.exchange:
            events.of_exchange(routing.exchange, names, peer.context)
        else:
            events.of_queue(routing.keys[0], names, peer.context)

    def _release(self, delivery: int, state: p.DeliveryState) -> None:
        self._link.settle([delivery], state)

    def _answer(self, deliveries: list[int], refusals: list[RequestRefused | None]) -> None:
        """Sends the outcomes of one batch. A refusal of None means that the message is stored."""
        if not any(refusals):
            self._link.settle(deliveries, p.ACCEPTED)
            return
        by_refusal: dict[RequestRefused | None, list[int]] = {}
        for delivery, refused in zip(deliveries, refusals, strict=True):
            # A sender that wants no outcome keeps its link when a queue is full.
            is_harmless = (
                refused is None or isinstance(refused, RefusedByQueue) or is_overflow(refused)
            )
            if delivery != PRESETTLED or not is_harmless:
                by_refusal.setdefault(refused, []).append(delivery)
        for refused, group in by_refusal.items():
            if refused is None:
                self._link.settle(group, p.ACCEPTED)
            elif refused.error.outcome_known:
                self._reject(group, refused)
            else:  # Any outcome could be false, so the deliveries stay in doubt.
                self._link.fail(
                    ConnectionFailure(Condition.CONNECTION_FORCED, refused.error.message)
                )

    def _reject(self, deliveries: list[int], failure: Exception) -> None:
        reject(self._link, deliveries, failure)


def reject(
    link: TargetLink, deliveries: list[int], failure: Exception, within: Transaction | None = None
) -> None:
    """Rejects deliveries and fails their transaction. A fatal error fails the link instead."""
    error = error_of(failure)
    if within is not None:
        within.fail(error.text)
    if isinstance(error, LinkFailure | SessionFailure | ConnectionFailure):
        link.fail(error)
    else:
        outcome = p.Rejected(error=p.Error.of(error))
        link.settle(deliveries, outcome if within is None else within.state_of(outcome))


def check_user_id(properties: Properties, user: str) -> None:
    if (claimed := properties.user_id) and claimed != user.encode():
        shown = claimed[:200].decode(errors="replace")
        text = f"user_id property set to '{shown}' but authenticated user was '{user}'"
        raise LinkFailure(Condition.UNAUTHORIZED_ACCESS, text)


def _extra_routing_keys(message: Message) -> list[str]:
    keys = message.annotations.get("x-cc", [])
    if type(keys) is not list or not all(
        type(key) is str and len(key.encode()) < 256 for key in keys
    ):
        raise Amqp10Error(Condition.INVALID_FIELD, "x-cc must be a list of routing keys")
    return keys
