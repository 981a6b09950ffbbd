"""Defines what publishers and subscribers of live messages exchange.

A *live* message goes to those who are subscribed at that moment, and is never stored. Redis
Pub/Sub, MQTT and temporary JMS topics use them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple, Protocol

# A callback that gets a message's number of deliveries, on all nodes that have answered.
Counted = Callable[[int], None]


class SpaceKind(IntEnum):
    """Nodes exchange these numbers. MQTT has two kinds, so that a message at QoS 1 or 2 does not
    travel to a node whose sessions all get it from their queues."""

    CHANNELS = 1
    SHARD_CHANNELS = 2
    MQTT_QOS_0 = 3
    MQTT_QOS_1_2 = 4
    TEMPORARY_TOPIC = 5  # Its space exists on one node, and has an id for a namespace.


class Space(NamedTuple):
    """A scope for topic names. A message reaches only the subscribers of its own space."""

    kind: SpaceKind
    namespace: str


@dataclass(slots=True, eq=False)
class LiveMessage:
    """A published message. All subscribers of a node get the same object."""

    space: Space
    topic: str
    data: bytes
    derived: Any = None  # a cache for subscribers, so that `data` is parsed or encoded once
    # Called with the namespace and the topic if no node has a subscriber.
    on_unmatched: Callable[[str, str], None] | None = None
    candidate_nodes: int = 1  # the number of nodes that may still have a subscriber

    def rule_out_node(self) -> None:
        self.candidate_nodes -= 1
        if not self.candidate_nodes and self.on_unmatched is not None:
            self.on_unmatched(self.space.namespace, self.topic)


class Subscriber(Protocol):
    def deliver_live(self, message: LiveMessage, matches: Sequence[LiveSubscription], /) -> int:
        """Takes a message once, with all its subscriptions that match, and returns the number of
        deliveries. It must not wait or raise, and bounds what it keeps."""


@dataclass(slots=True, eq=False)
class LiveSubscription:
    """`pattern` is a topic, unless `has_wildcards`. It is then a topic filter in MQTT's spaces, and
    a glob of Latin-1 characters in the others. `options` belong to the subscriber.
    `on_gap` is called if a matching message may have been lost on its way."""

    space: Space
    pattern: str
    has_wildcards: bool
    subscriber: Subscriber
    options: Any = None
    is_active: bool = False
    on_gap: Callable[[], None] | None = None
    active_since: float = 0.0  # loop time
