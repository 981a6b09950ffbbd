"""Chooses the one binding of a consistent-hash exchange that receives a message.

It uses weighted rendezvous hashing. The choice depends only on the value and on the names and
weights of the destinations, so every node and a restored cluster agree. Adding or removing a
destination moves only the values that it gains or loses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b
from math import inf, log

from node.base.rpc.errors import bad_request
from node.base.work.steps import Steps, completed
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from quorumq.v1.records_pb2 import Header, Record

WEIGHT_MAX = 1_000_000
# These are the headers in which a record keeps AMQP's properties.
_PROPERTY_HEADERS = {"message_id": "message-id", "correlation_id": "correlation-id"}
HASH_PROPERTIES = (*_PROPERTY_HEADERS, "timestamp")

_AMQP_PROTOCOL = b"\x03"  # This begins the protocol data of AMQP 0-9-1.
_RANGE = 1 << 64
_BINDINGS_PER_STEP = 200


class HashMatcher:
    def __init__(self) -> None:
        # (seed, weight, binding), by the binding's number
        self._entries: dict[int, tuple[int, int, StoredBinding]] = {}

    def add(self, binding: StoredBinding) -> None:
        kind = "queue" if binding.queue_key else "exchange"
        seed = _digest(f"{kind} {binding.destination}".encode()) | 1
        self._entries[binding.number] = seed, _weight(binding.routing_key) or 1, binding

    def remove(self, binding: StoredBinding) -> None:
        del self._entries[binding.number]

    def match(
        self, value: bytes, is_skipped: Callable[[StoredBinding], bool] | None = None
    ) -> Steps[list[StoredBinding]]:
        """Returns the binding with the highest score, if any."""
        digest = _digest(value) | 1
        entries = list(self._entries.values())
        best = list[StoredBinding]()
        best_score = -inf
        for first in range(0, len(entries), _BINDINGS_PER_STEP):
            part = entries[first : first + _BINDINGS_PER_STEP]
            for seed, weight, binding in part:
                # The product of two odd numbers is odd, so the logarithm is defined.
                score = log(digest * seed % _RANGE / _RANGE) / weight
                if score > best_score and not (is_skipped and is_skipped(binding)):
                    best = [binding]
                    best_score = score
            yield
        return best


def choice_for_key(bindings: list[StoredBinding], routing_key: str) -> list[StoredBinding]:
    """Returns the binding, if any, that an exchange which hashes routing keys would choose."""
    matcher = HashMatcher()
    for binding in bindings:
        matcher.add(binding)
    return completed(matcher.match(routing_key.encode()))


def hashed_value(
    exchange: StoredExchange,
    routing_key: str,
    headers: Callable[[], Iterable[Header]],
    record: Callable[[], Record],
) -> bytes:
    """Returns what the exchange hashes. A missing header or property counts as empty."""
    if exchange.hash_header:
        return _value_of(headers(), exchange.hash_header)
    if exchange.hash_property in _PROPERTY_HEADERS:
        return _value_of(record().headers, _PROPERTY_HEADERS[exchange.hash_property])
    if exchange.hash_property:
        return b"%d" % _timestamp_property(record())
    return routing_key.encode()


def _timestamp_property(record: Record) -> int:
    """Returns seconds, or the milliseconds that an AMQP 0-9-1 publisher has sent instead."""
    seconds, rest_ms = divmod(record.timestamp_ms, 1000)
    is_in_ms = rest_ms and record.protocol_data.startswith(_AMQP_PROTOCOL)
    return record.timestamp_ms if is_in_ms else seconds


def check_weight(routing_key: str) -> None:
    """Raises RequestRefused BAD_REQUEST unless the key of a binding is a weight."""
    if not _weight(routing_key):
        text = f"must be a weight from 1 to {WEIGHT_MAX} for a consistent-hash exchange"
        raise bad_request("routing_key", text)


def _weight(routing_key: str) -> int:
    """Returns 0 for an invalid key, which a restore can bind to an exchange of another type."""
    if not (routing_key.isascii() and routing_key.isdigit()):
        return 0
    weight = int(routing_key)
    return weight if weight <= WEIGHT_MAX else 0


def _value_of(headers: Iterable[Header], name: str) -> bytes:
    return next((header.value for header in headers if header.name == name), b"")


def _digest(value: bytes) -> int:
    return int.from_bytes(blake2b(value, digest_size=8).digest())
