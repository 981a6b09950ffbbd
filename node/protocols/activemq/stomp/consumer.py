"""Sends the MESSAGE frames of one subscription."""

from __future__ import annotations

import asyncio
from typing import Protocol

from node.api.admin.connections.calls import ClientActivity
from node.base.records.headers import exchange_of
from node.protocols.activemq.destinations.destination import ExchangeAddress
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.subscription import Subscription
from node.protocols.activemq.stomp.frames import Frame, SentHeaders, Version, quoted
from node.protocols.activemq.stomp.messages import headers_of
from node.protocols.activemq.stomp.names import DestinationNames, format_exchange
from node.protocols.activemq.stomp.subscribe_headers import durable_name


class ConsumingConnection(Protocol):
    """Describes a connection to its session and its consumers."""

    activity: ClientActivity

    @property
    def version(self) -> Version: ...

    @property
    def is_writable(self) -> bool: ...

    def send_frame(self, command: str, headers: SentHeaders, body: bytes = b"") -> None: ...

    def close(self, why: str) -> None: ...


class Consumer:
    """The `Receiver` of one SUBSCRIBE. Its `number` identifies it in the `ack` header."""

    subscription: Subscription

    def __init__(
        self,
        connection: ConsumingConnection,
        names: DestinationNames,
        number: int,
        frame: Frame,
        options: SubscribeOptions,
    ) -> None:
        self.number = number
        self.subscription_id = frame.name("id")
        self.durable_name = durable_name(frame)  # even if the subscription is not durable
        self.is_cumulative = frame.headers.get("ack") == "client"
        self.options = options
        self._connection = connection
        self._names = names
        self._has_ack_header = connection.version is Version.V1_2 and not options.is_auto_ack

    def close(self, *, counts_deliveries: bool = True) -> None:
        """Without `counts_deliveries`, unacknowledged messages return as if never delivered."""
        self.subscription.close(last_seen_tag=None if counts_deliveries else 0)

    def room(self) -> int:
        return (self.options.prefetch or 1) if self._connection.is_writable else 0

    def deliver(self, message: Message, tag: int, redeliveries: int) -> None:
        headers = headers_of(message, self._names, redeliveries)
        record = message.record
        if self.options.exchange and record and (exchange := exchange_of(record)):
            headers["destination"] = format_exchange(ExchangeAddress(exchange, record.subject))
        if self.subscription_id is not None:
            headers["subscription"] = self.subscription_id
        if self._has_ack_header:
            headers["ack"] = f"{self.number}-{tag}"
        self._connection.activity.delivered += 1
        self._connection.send_frame("MESSAGE", headers, message.body or b"")

    def browsed(self) -> None:
        headers = {
            "subscription": self.subscription_id or "",
            "browser": "end",
            "destination": self._names.format(self.options.destination),
            "message-id": "0",
        }
        self._connection.send_frame("MESSAGE", headers)

    def ended(self, error: DestinationError) -> None:
        """STOMP cannot cancel one subscription. A client that reconnects subscribes again."""
        name = quoted(self._names.format(self.options.destination))
        why = f"the subscription to {name} has ended: {error.text}"
        asyncio.get_running_loop().call_soon(self._connection.close, why)
