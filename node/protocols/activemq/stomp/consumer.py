"""Reads the headers of SUBSCRIBE, and sends the MESSAGE frames of one subscription."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from typing import Protocol

from node.api.admin.connections.calls import ClientActivity, client_text
from node.api.queues import streams
from node.api.queues.streams import StartKind, StreamOptions, StreamStart
from node.base.filters.selector import SelectorError, admit_selector
from node.protocols.activemq.destinations.consumer_options import with_options
from node.protocols.activemq.destinations.destination import Destination
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.subscription import UNACKNOWLEDGED_MAX, Subscription
from node.protocols.activemq.stomp.frames import Frame, SentHeaders, StompError, Version, quoted
from node.protocols.activemq.stomp.messages import headers_of, queue_settings
from node.protocols.activemq.stomp.names import DestinationNames

# These are ActiveMQ's defaults.
QUEUE_PREFETCH = 1_000
TOPIC_PREFETCH = 32_767
DURABLE_PREFETCH = 100
BROWSER_PREFETCH = 500
# All headers of a STOMP message are text, which this prefix lets a selector compare with numbers.
_CONVERTING = "convert_string_expressions:"
_SUBSCRIBER_QUEUE_HEADERS = (
    *("x-queue-name", "x-message-ttl", "x-max-length", "x-max-length-bytes", "x-max-priority"),
    *("x-expires", "x-max-age", "x-dead-letter-exchange", "x-dead-letter-routing-key"),
)
_NUMBERED_START = re.compile(r"(offset|timestamp)=([0-9]{1,20})")


class ConsumingConnection(Protocol):
    """Describes a connection to its session and its consumers."""

    activity: ClientActivity

    @property
    def version(self) -> Version: ...

    @property
    def is_writable(self) -> bool: ...

    def send_frame(self, command: str, headers: SentHeaders, body: bytes = b"") -> None: ...

    def close(self, why: str) -> None: ...


def durable_name(frame: Frame) -> str:
    """ActiveMQ also accepts the misspelling of its early versions."""
    return frame.name("activemq.subscriptionName") or frame.name("activemq.subcriptionName") or ""


def options_of(frame: Frame, destination: Destination, version: Version) -> SubscribeOptions:
    """Raises StompError."""
    durable = durable_name(frame)
    is_browser = frame.flag("browser") or frame.flag("activemq.browser")
    if any(part.is_advisory for part in destination.parts()):
        raise StompError(f"advisory topics are not supported: {quoted(destination.name)}")
    if durable and not destination.is_topic:
        raise StompError("Invalid Subscription: cannot durably subscribe to a Queue destination!")
    if is_browser and version is Version.V1_0:
        raise StompError("browsing a queue requires STOMP 1.1 or later")
    prefetch = _default_prefetch(destination, is_browser=is_browser, is_durable=bool(durable))
    if destination.is_topic:
        _refuse_subscriber_queue(frame)
    elif frame.flag("exclusive"):
        raise StompError("exclusive is not supported: use /temp-queue/ or activemq.exclusive")
    options = SubscribeOptions(
        destination=destination,
        name=client_text(frame.headers.get("id", "")),
        selector=_selector(frame.headers.get("selector", "")),
        prefetch=frame.number("prefetch-count", prefetch, bits=32) or UNACKNOWLEDGED_MAX,
        is_auto_ack=frame.headers.get("ack") not in ("client", "client-individual"),
        priority=frame.number("x-priority", 0, bits=32),
        durable_name=durable,
        new_queue=None if is_browser or destination.is_topic else queue_settings(frame),
        is_browser=is_browser,
        stream=_stream_options(frame),
    )
    try:
        options = with_options(options, frame.headers, "activemq.")
    except ValueError as error:
        raise StompError(f"the header {error}") from None
    # STOMP cannot pull, so a window of 0 would never deliver anything.
    return replace(options, prefetch=max(options.prefetch or 0, 1))


def _default_prefetch(destination: Destination, *, is_browser: bool, is_durable: bool) -> int:
    if is_browser:
        return BROWSER_PREFETCH
    if is_durable:
        return DURABLE_PREFETCH
    return TOPIC_PREFETCH if destination.is_topic else QUEUE_PREFETCH


def _refuse_subscriber_queue(frame: Frame) -> None:
    """In RabbitMQ, these headers configure the queue that a topic's subscriber gets."""
    for header in _SUBSCRIBER_QUEUE_HEADERS:
        if header in frame.headers:
            raise StompError(f"{header} is not supported for a topic: use a queue")
    is_durable = frame.flag("durable") or frame.flag("persistent")
    is_kept = frame.headers.get("auto-delete", "").lower() == "false"
    if is_durable and is_kept and not durable_name(frame):
        raise StompError("durable is not supported for a topic: use activemq.subscriptionName")


def _stream_options(frame: Frame) -> StreamOptions:
    """Reads the headers that RabbitMQ has for stream queues."""
    values = frame.headers.get(streams.STREAM_FILTER)
    try:
        value_filter = streams.value_filter(
            None if values is None else values.split(","),
            matches_unfiltered=frame.flag(streams.MATCH_UNFILTERED),
        )
    except ValueError as error:
        raise StompError(f"{streams.STREAM_FILTER} is invalid: {error}") from None
    return StreamOptions(
        _stream_start(frame.headers.get(streams.STREAM_OFFSET, "next")), value_filter
    )


def _stream_start(text: str) -> StreamStart:
    if match := _NUMBERED_START.fullmatch(text):
        kind, number = match.groups()
        if kind == "offset":
            return StreamStart(StartKind.OFFSET, int(number))
        return StreamStart(StartKind.TIME_MS, 1_000 * int(number))
    if (start := streams.parse_start(text)) is None:
        forms = "first, last, next, offset=NUMBER, timestamp=SECONDS or an age such as 7D"
        raise StompError(f"{streams.STREAM_OFFSET} must be {forms}, not {quoted(text)}")
    return start


def _selector(text: str) -> str:
    if not text.strip():
        return ""
    try:
        admit_selector(_CONVERTING + text)
    except SelectorError as error:
        # The position must refer to the client's text, which lacks the prefix.
        position = max(error.position - len(_CONVERTING), 1)
        problem = str(error).partition(": ")[2]
        raise StompError(f"the selector is invalid at character {position}: {problem}") from None
    return _CONVERTING + text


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
