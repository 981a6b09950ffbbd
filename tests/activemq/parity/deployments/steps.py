"""The destinations and steps of a JMS deployment. `@` stands for a prefix that is new in each run.

An address is written as in `queue://a,topic://b`, and may have wildcards.
"""

from __future__ import annotations

import re
from dataclasses import field

from tests.deployments.model import Step, Table

OPENWIRE = "openwire"
STOMP = "stomp"
QPID = "qpid"
PROTOCOLS = (OPENWIRE, STOMP, QPID)

DEAD_LETTERS = "queue://ActiveMQ.DLQ"
VIRTUAL_TOPIC = "topic://VirtualTopic.@"
VIRTUAL_QUEUES = ("queue://Consumer.A.VirtualTopic.@", "queue://Consumer.B.VirtualTopic.@")
QUEUES = ("queue://@.q.a", "queue://@.q.b", "queue://@.q.a.x", *VIRTUAL_QUEUES)
TOPICS = ("topic://@.t.a", "topic://@.t.a.x", VIRTUAL_TOPIC)

BRIEF_MS = 20  # The player waits until this has passed.
LONG_MS = 3_600_000  # This never passes.


class Send(Step):
    """Uses the connection of the consumer `through`, if that is open."""

    address: str
    bodies: tuple[str, ...]
    protocol: str = OPENWIRE
    through: str = ""
    options: Table = field(default_factory=dict)
    properties: Table = field(default_factory=dict)
    jms_priority: int = 4
    ttl_ms: int = 0
    is_persistent: bool = True
    is_binary: bool = False
    is_anonymous: bool = False
    has_id: bool = True
    transaction: str = ""


class Subscribe(Step):
    """Opens a connection whose client id is `consumer`. `options` are those of `consumer.*`."""

    consumer: str
    address: str
    protocol: str = OPENWIRE
    mode: str = "client"
    selector: str = ""
    options: Table = field(default_factory=dict)
    prefetch: int | None = None
    is_durable: bool = False
    is_no_local: bool = False
    stomp_headers: Table = field(default_factory=dict)


class Receive(Step):
    """Takes all the messages that a consumer can get."""

    consumer: str


class Settle(Step):
    """Settles what a consumer has received, or only a part if its mode allows that."""

    consumer: str
    outcome: str = "acknowledge"
    is_partial: bool = False
    then_browses: bool = False


class Disconnect(Step):
    consumer: str
    cancels_first: bool = False


class Browse(Step):
    address: str
    protocol: str = OPENWIRE
    selector: str = ""


class Unsubscribe(Step):
    """Removes a durable subscription."""

    consumer: str
    protocol: str = OPENWIRE


class Delete(Step):
    address: str


def named_by(address: str) -> set[str]:
    """Returns the queues and topics that an address stands for."""
    pattern = re.escape(address).replace(r"\*", "[^.]+").replace(r"\.>", r"(\..+)?")
    return {one for one in (*QUEUES, *TOPICS) if re.fullmatch(pattern.replace(",", "|"), one)}


def reached_by(address: str) -> set[str]:
    """Returns the queues and topics in which a message for this address may arrive."""
    named = named_by(address)
    return named.union(VIRTUAL_QUEUES) if VIRTUAL_TOPIC in named else named
