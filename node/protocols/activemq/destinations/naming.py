"""Recognizes reserved names and virtual topics, and names the queues of durable subscribers."""

from __future__ import annotations

import re

from node.api.destinations.directory import (
    DIRECT_SUFFIX,
    DURABLE_PREFIX,
    QUEUE_SUFFIX,
    TOPIC_SUFFIX,
    VIRTUAL_PREFIX,
    Subscriber,
)
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.errors import DestinationError, Problem

CLIENT_ID_PREFIX = "client-id://"
SCHEDULER = "ActiveMQ.Scheduler.Management"

# Splits `Consumer.A.VirtualTopic.orders` into `Consumer.A.` and the topic. `A` is no wildcard.
_VIRTUAL = re.compile(
    rf"({re.escape(VIRTUAL_PREFIX)}(?![*>]\.)[^.]+\.)(VirtualTopic\..+)", re.DOTALL
)


def members_of(destination: Destination) -> tuple[Destination, ...]:
    """Returns the members of a destination. Raises DestinationError for a reserved name."""
    parts = destination.parts()
    for _, name in parts:
        is_reserved = name.startswith(
            (DURABLE_PREFIX, CLIENT_ID_PREFIX, "temp-queue://", "temp-topic://")
        )
        if is_reserved or name.endswith((QUEUE_SUFFIX, TOPIC_SUFFIX, DIRECT_SUFFIX)):
            raise DestinationError(Problem.INVALID_DESTINATION, f"the name {name} is reserved")
    return parts


def virtual_subscriber(destination: Destination) -> Subscriber | None:
    """Returns the definition of a queue such as `Consumer.A.VirtualTopic.orders`."""
    match = _VIRTUAL.fullmatch(destination.name) if destination.kind is Kind.QUEUE else None
    if match is None:
        return None
    return Subscriber(name=destination.name, topics=(match[2],), prefix=match[1])


def durable_queue(client_id: str, name: str) -> str:
    """Returns the name of a durable subscriber's queue."""
    return f"{DURABLE_PREFIX}{_quoted(client_id)}:{_quoted(name)}"


def shared_subscriber(name: str, topic: str) -> Subscriber:
    """Returns the definition of a durable subscription that belongs to no client id."""
    # No topic has a comma, so the name is unambiguous.
    return Subscriber(name=durable_queue("", f"{topic},{name}"), topics=(topic,))


def _quoted(text: str) -> str:
    return text.replace("%", "%25").replace(":", "%3A")
