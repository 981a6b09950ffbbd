"""Turns the headers of SUBSCRIBE into the options of a consumer.

Portable clients send the headers of both ActiveMQ and RabbitMQ, since each broker ignores those of
the other. A header that cannot be honoured is therefore listed in `ignored`, and not refused.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import replace

from node.api.admin.connections.calls import client_text
from node.api.queues import streams
from node.api.queues.streams import StartKind, StreamOptions, StreamStart
from node.base.filters.selector import SelectorError, admit_selector
from node.protocols.activemq.destinations.consumer_options import OPTION_NAMES, with_options
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.activemq.destinations.subscription import UNACKNOWLEDGED_MAX
from node.protocols.activemq.stomp.frames import (
    Frame,
    StompError,
    Version,
    is_integer,
    quoted,
)
from node.protocols.activemq.stomp.names import parse_exchange
from node.protocols.activemq.stomp.queue_headers import QUEUE_HEADERS, queue_settings

# These are ActiveMQ's defaults.
QUEUE_PREFETCH = 1_000
TOPIC_PREFETCH = 32_767
DURABLE_PREFETCH = 100
BROWSER_PREFETCH = 500
# All headers of a STOMP message are text, which this prefix lets a selector compare with numbers.
_CONVERTING = "convert_string_expressions:"
_ACTIVEMQ = "activemq."
_NUMBERED_START = re.compile(r"(offset|timestamp)=([0-9]{1,20})")


def durable_name(frame: Frame) -> str:
    """ActiveMQ also accepts the misspelling of its early versions."""
    return frame.name("activemq.subscriptionName") or frame.name("activemq.subcriptionName") or ""


def shared_name(frame: Frame) -> str:
    """Returns the name of a durable subscription in RabbitMQ's form, if the frame has one."""
    is_durable = frame.flag("durable") or frame.flag("persistent")
    is_kept = frame.headers.get("auto-delete", "").lower() == "false"
    if not (is_durable and is_kept):
        return ""
    return frame.headers.get("x-queue-name") or frame.headers.get("id", "")


def options_of(frame: Frame, destination: Destination, version: Version) -> SubscribeOptions:
    """Raises StompError."""
    durable = durable_name(frame)
    is_browser = frame.flag("browser") or frame.flag("activemq.browser")
    if any(part.is_advisory for part in destination.parts()):
        raise StompError(f"advisory topics are not supported: {quoted(destination.name)}")
    if durable and not destination.is_topic:
        raise StompError("Invalid Subscription: cannot durably subscribe to a Queue destination!")
    if frame.flag("browser") and version is Version.V1_0:
        raise StompError("browsing a queue requires STOMP 1.1 or later")
    prefetch = _default_prefetch(destination, is_browser=is_browser, is_durable=bool(durable))
    options = SubscribeOptions(
        destination=destination,
        name=client_text(frame.headers.get("id", "")),
        selector=_selector(frame.headers.get("selector", "")),
        prefetch=prefetch,
        is_auto_ack=frame.headers.get("ack") not in ("client", "client-individual"),
        durable_name=durable,
        is_browser=is_browser,
        stream=_stream_options(frame),
    )
    options = _with_rabbitmq_options(options, frame)
    options = _with_activemq_options(options, frame)
    if destination.is_topic:
        options = _with_topic_queue(options, frame)
    elif not is_browser:
        options = _with_queue(options, frame)
    # STOMP cannot pull, so a window of 0 would never deliver anything.
    return replace(options, prefetch=max(options.prefetch or 0, 1))


def _default_prefetch(destination: Destination, *, is_browser: bool, is_durable: bool) -> int:
    if is_browser:
        return BROWSER_PREFETCH
    if is_durable:
        return DURABLE_PREFETCH
    return TOPIC_PREFETCH if destination.is_topic else QUEUE_PREFETCH


def _ignoring(options: SubscribeOptions, *headers: str) -> SubscribeOptions:
    return replace(options, ignored=options.ignored + headers)


def _with_rabbitmq_options(options: SubscribeOptions, frame: Frame) -> SubscribeOptions:
    if (text := frame.headers.get("prefetch-count")) is not None:
        if is_integer(text, 32) and int(text) >= 0:
            options = replace(options, prefetch=int(text) or UNACKNOWLEDGED_MAX)
        else:
            options = _ignoring(options, "prefetch-count")
    if (text := frame.headers.get("x-priority")) is not None:
        if is_integer(text, 32):
            options = replace(options, priority=int(text))
        else:
            options = _ignoring(options, "x-priority")
    return _ignoring(options, "exclusive") if frame.flag("exclusive") else options


def _with_activemq_options(options: SubscribeOptions, frame: Frame) -> SubscribeOptions:
    # `durable_name` has read the name, whose spaces count.
    for name in sorted(OPTION_NAMES - {"subscriptionName"}):
        header = _ACTIVEMQ + name
        if text := frame.headers.get(header, "").strip():
            try:
                if name == "selector":
                    admit_selector(text)
                options = with_options(options, {header: text}, _ACTIVEMQ)
            except ValueError, SelectorError:
                options = _ignoring(options, header)
    return options


def _with_settings(options: SubscribeOptions, headers: dict[str, str]) -> SubscribeOptions:
    config, ignored = queue_settings(headers)
    return _ignoring(replace(options, new_queue=config), *ignored)


def _with_queue(options: SubscribeOptions, frame: Frame) -> SubscribeOptions:
    """Describes the queue that the frame names, or that it binds to an exchange."""
    headers = frame.headers
    if (exchange := parse_exchange(headers["destination"])) is None:
        return _with_settings(options, headers)
    name = headers.get("x-queue-name", "")
    if name:
        headers = {"auto-delete": "true", **headers}
    elif durable := shared_name(frame):
        digest = hashlib.sha256(repr((durable, *exchange)).encode()).hexdigest()
        name = f"stomp-subscription-{digest[:32]}"
    return _with_settings(replace(options, exchange=exchange, shared_name=name), headers)


def _with_topic_queue(options: SubscribeOptions, frame: Frame) -> SubscribeOptions:
    """In RabbitMQ, each subscriber of a topic has a queue. Here only a durable one has."""
    name = shared_name(frame)
    if name and _can_share(options.destination, frame):
        return _with_settings(replace(options, shared_name=name), frame.headers)
    unused = sorted(frame.headers.keys() & {"x-queue-name", *QUEUE_HEADERS} - {"auto-delete"})
    if name and not options.durable_name:
        unused.append("durable")
    return _ignoring(options, *unused)


def _can_share(topic: Destination, frame: Frame) -> bool:
    """A client that also addresses ActiveMQ may rely on each subscriber getting every message."""
    if any(header == "selector" or header.startswith(_ACTIVEMQ) for header in frame.headers):
        return False
    is_single = topic.kind is Kind.TOPIC and topic.parts() == (topic,) and not topic.is_pattern
    return is_single and frame.headers.get("x-queue-type") != "stream"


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
