"""Defines the catalog's rows of exchanges and bindings, and their limits."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import IntEnum

EXCHANGES_MAX = 20_000
BINDINGS_MAX = 100_000
# From one exchange, and to one destination. These are indexed or deleted without a pause.
BINDINGS_PER_END_MAX = 20_000
ALL_BINDINGS_BYTES_MAX = 64 << 20
BINDINGS_PER_COMMAND_MAX = 200
ROUTING_NAME_BYTES_MAX = 255  # of an exchange's name and of a routing key
ARGUMENT_BYTES_MAX = 4_096
SNS_TOPIC_BYTES_MAX = 64 << 10  # of the arguments of an exchange that has SNS's attributes
SNS_ATTRIBUTES_BYTES_MAX = 288 << 10  # of a subscription, whose filter policy may have 256 KiB

DEFAULT_EXCHANGE = ""
RESERVED_PREFIX = "amq."

# Each word of a topic pattern becomes a node of a trie, so the size of a binding includes this.
_WORD_BYTES = 128


class ExchangeKind(IntEnum):
    """Selects how an exchange matches. The numbers are those of quorumq.v1.ExchangeType."""

    DIRECT = 1
    FANOUT = 2
    TOPIC = 3
    HEADERS = 4
    CONSISTENT_HASH = 5


# Every namespace has these exchanges, which are not stored.
PREDECLARED = {
    DEFAULT_EXCHANGE: ExchangeKind.DIRECT,
    "amq.direct": ExchangeKind.DIRECT,
    "amq.fanout": ExchangeKind.FANOUT,
    "amq.headers": ExchangeKind.HEADERS,
    "amq.match": ExchangeKind.HEADERS,
    "amq.topic": ExchangeKind.TOPIC,
}

BindingIdentity = tuple[str, str, str, str, str, bytes]


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingCounters:
    """Holds the next numbers, which are never used twice."""

    next_exchange: int = 1
    next_binding: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredExchange:
    """Describes an exchange. A predeclared one has the number 0.

    `alternate` and `default_alternate` hold one name or none, because the empty name is valid.
    """

    number: int = 0
    namespace: str
    name: str
    kind: ExchangeKind
    is_durable: bool = False
    is_auto_delete: bool = False
    is_internal: bool = False
    alternate: tuple[str, ...] = ()
    default_alternate: tuple[str, ...] = ()
    is_delayed: bool = False
    hash_header: str = ""
    hash_property: str = ""
    arguments_json: str = ""  # as in ExchangeConfig; empty if they are not recorded

    @property
    def extra_bytes(self) -> int:
        """Returns how much the arguments of an SNS topic count towards ALL_BINDINGS_BYTES_MAX."""
        return max(0, len(self.arguments_json.encode()) - ARGUMENT_BYTES_MAX)

    def declared_again(self, other: StoredExchange) -> StoredExchange:
        """Returns this exchange after an equivalent declaration."""
        arguments_json = self.arguments_json
        if self.number and not arguments_json and other.arguments_json != "{}":
            arguments_json = other.arguments_json
        default_alternate = other.default_alternate or self.default_alternate
        return replace(self, default_alternate=default_alternate, arguments_json=arguments_json)

    def difference(self, other: StoredExchange) -> str:
        """Returns the public name of a setting that makes two declarations differ, if any."""
        settings = (
            ("type", self.kind, other.kind),
            ("durable", self.is_durable, other.is_durable),
            ("auto_delete", self.is_auto_delete, other.is_auto_delete),
            ("internal", self.is_internal, other.is_internal),
            ("alternate_exchange", self.alternate, other.alternate),
            ("delayed", self.is_delayed, other.is_delayed),
            ("hash_header", self.hash_header, other.hash_header),
            ("hash_property", self.hash_property, other.hash_property),
        )
        return next((name for name, ours, theirs in settings if ours != theirs), "")


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredBinding:
    """Binds the exchange `source` to a queue or, if `queue_key` is empty, to an exchange.

    `destination` is the name that clients use. A queue in a node's memory has no subscription.

    A binding with `sns_attributes` belongs to an SNS subscription.
    """

    number: int = 0
    namespace: str
    source: str
    destination: str
    queue_key: str = ""
    subscription_id: str = ""
    routing_key: str = ""
    arguments: bytes = b""  # node.v1.BindingArguments
    sns_attributes: bytes = b""  # further BindingArguments, which are no part of its identity

    @property
    def identity(self) -> BindingIdentity:
        target = self.destination, self.queue_key
        return self.namespace, self.source, *target, self.routing_key, self.arguments

    @property
    def outlives_queue(self) -> bool:
        """Whether it leads to whichever queue has the key, if any. Such a binding has no
        `subscription_id`, and it stays when the queue is deleted."""
        return bool(self.sns_attributes)

    @property
    def size_bytes(self) -> int:
        """Returns how much the binding counts towards ALL_BINDINGS_BYTES_MAX."""
        texts = self.source + self.destination + self.routing_key
        arguments_bytes = len(self.arguments) + len(self.sns_attributes)
        return len(texts.encode()) + arguments_bytes + _WORD_BYTES * self.routing_key.count(".")
