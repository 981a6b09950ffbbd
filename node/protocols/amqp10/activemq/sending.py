"""Sends the messages of a link to ActiveMQ's destinations.

Each message is converted to a JMS message and passed to the *model*, the package
`activemq.destinations`. `delivery` is its id on the link, and `within` its transaction, if any. A
result of type `Waiting` is None, or an awaitable that must end before the next message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from node.base.work.budget import LARGE_BYTES
from node.protocols.activemq.destinations import message as model
from node.protocols.activemq.destinations.destination import Destination
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.scheduling import is_scheduled
from node.protocols.amqp.parts import Waiting
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.activemq.client import JmsClient
from node.protocols.amqp10.conversion import stored
from node.protocols.amqp10.conversion.jms import DELIVERY_TIME, milliseconds, to_jms
from node.protocols.amqp10.errors import Amqp10Error
from node.protocols.amqp10.publishing import ExchangeTarget, check_user_id, reject
from node.protocols.amqp10.sections import Message, Section, parse_message
from node.protocols.amqp10.termini import TargetLink, TargetTerminus, Transaction, transaction_of

_REMEMBERED_BYTES_MAX = 512


class DestinationTarget(TargetTerminus):
    """Accepts a message when a majority has stored it. Without a destination, it reads `to`."""

    def __init__(
        self, link: TargetLink, client: JmsClient, destination: Destination | None
    ) -> None:
        self._link = link
        self._client = client
        self._destination = destination
        self._accepted: list[int] = []  # delivery ids, reported together once per event loop turn

    def receive(self, delivery: int, payload: bytes, transaction: bytes | None) -> Waiting:
        within = None if transaction is None else transaction_of(self._link.peer, transaction)
        try:
            message = parse_message(payload)
        except Amqp10Error as error:
            reject(self._link, [delivery], error, within)
            return None
        return self._send(delivery, payload, message, within)

    def flush(self) -> Waiting:
        return self._client.flush()

    def close(self, is_closed: bool) -> Waiting:
        self._report_accepted()
        wanted = self._link.attach.target
        # A dynamic target is a temporary destination, which lives as long as its link.
        if isinstance(wanted, p.Target) and wanted.dynamic and self._destination is not None:
            return self._client.model.delete_destination(self._destination)
        return None

    def _send(
        self, delivery: int, payload: bytes, message: Message, within: Transaction | None
    ) -> Waiting:
        try:
            converted = self._convert(payload, message)
        except Amqp10Error as error:
            reject(self._link, [delivery], error, within)
            return None
        done = partial(self._answer, delivery, within)
        transaction = within.id if within else None
        send = partial(self._client.model.send, converted, done, transaction=transaction)
        # Converting a large message has used up this turn.
        return send() if len(payload) < LARGE_BYTES else _wait_and_send(asyncio.sleep(0), send)

    def _convert(self, payload: bytes, message: Message) -> model.Message:
        peer = self._link.peer
        check_user_id(message.properties, peer.user)
        destination = self._destination or stored.annotated_destination(
            message.properties.to or "", message.annotations.get(stored.TO_KIND)
        )
        time = peer.parts.api.time
        # During a clock jump, the message's own times show which clock its sender has.
        sent_ms = message.properties.creation_time or milliseconds(message, DELIVERY_TIME)
        now_ms = time.now_like_ms(sent_ms) if sent_ms else time.date_ms()
        converted = to_jms(payload, message, destination, self._client.origin, now_ms)
        # The id names a scheduled job, and only the ids of JMS are unique.
        if is_scheduled(converted) and not str(message.properties.message_id).startswith("ID:"):
            converted.message_id = self._client.new_message_id()
        return converted

    def _answer(
        self, delivery: int, within: Transaction | None, failure: DestinationError | None
    ) -> None:
        if failure is not None:
            reject(self._link, [delivery], failure, within)
        elif within is not None:
            self._link.settle([delivery], within.state_of(p.ACCEPTED))
        else:
            if not self._accepted:
                asyncio.get_running_loop().call_soon(self._report_accepted)
            self._accepted.append(delivery)

    def _report_accepted(self) -> None:
        if accepted := self._accepted:
            self._accepted = []
            self._link.settle(accepted, p.ACCEPTED)


class RelayTarget(DestinationTarget):
    """The anonymous terminus: a target without an address, whose messages each name their own.

    Messages for RabbitMQ's addresses go to `exchanges`, and the others to ActiveMQ's destinations.
    Both kinds can reach one queue, so a message waits for the earlier ones of the other kind.
    """

    def __init__(self, link: TargetLink, client: JmsClient, exchanges: ExchangeTarget) -> None:
        super().__init__(link, client, None)
        self._exchanges = exchanges
        # The bytes of the last message for `exchanges`, up to the end of its properties. A message
        # that begins with them has the same address, and need not be parsed here.
        self._exchange_prefix = b""
        self._has_unflushed_sends = False  # to destinations

    def receive(self, delivery: int, payload: bytes, transaction: bytes | None) -> Waiting:
        if self._exchange_prefix and payload.startswith(self._exchange_prefix):
            return self._exchanges.receive(delivery, payload, transaction)
        return super().receive(delivery, payload, transaction)

    async def flush(self) -> None:
        for flush in (self._exchanges.flush, super().flush):
            if (flushing := flush()) is not None:
                await flushing

    def close(self, is_closed: bool) -> Waiting:
        self._report_accepted()
        return self._exchanges.close(is_closed)

    def _send(
        self, delivery: int, payload: bytes, message: Message, within: Transaction | None
    ) -> Waiting:
        if is_destination(message.properties.to):
            self._exchange_prefix = b""
            self._has_unflushed_sends = True
            send = partial(super()._send, delivery, payload, message, within)
            return _send_after(self._exchanges.flush(), send)
        _, end = message.spans.get(Section.PROPERTIES, (0, 0))
        self._exchange_prefix = payload[:end] if end <= _REMEMBERED_BYTES_MAX else b""
        earlier = super().flush() if self._has_unflushed_sends else None
        self._has_unflushed_sends = False
        send = partial(self._exchanges.receive, delivery, payload, within.id if within else None)
        return _send_after(earlier, send)


def _send_after(earlier: Waiting, send: Callable[[], Waiting]) -> Waiting:
    return send() if earlier is None else _wait_and_send(earlier, send)


async def _wait_and_send(earlier: Awaitable[None], send: Callable[[], Waiting]) -> None:
    await earlier
    if (waiting := send()) is not None:
        await waiting


def is_destination(address: str | None) -> bool:
    """Excludes a leading slash, so that a mistyped RabbitMQ address does not create a queue."""
    return address is not None and address[:1] not in ("", "/")
