"""Reads and extends the history that dead-letter exchanges keep in a header of a record.

As in RabbitMQ's `x-death`, a death is one dead-lettering from a queue. The latest comes first.
"""

from __future__ import annotations

from itertools import chain, islice

from google.protobuf.message import DecodeError

from node.base.records.headers import remove_headers
from node.base.records.wire_fields import fields_of
from quorumq.v1.queues_pb2 import (
    DEATH_REASON_REJECTED,
    Death,
    DeathHistory,
    DeathOrigin,
    DeathReason,
)
from quorumq.v1.records_pb2 import HEADER_TYPE_BYTES, Record

DEATHS_HEADER = "x-quorumq-deaths"
DEATHS_MAX = 100
LETTER_PREFIX = "quorumq-dead-letter-"  # of the headers that a dead-letter topic adds instead

_UNCOUNTED_BYTES_MAX = 512  # The fields of a larger value are counted before it is parsed.
_FIELDS_MAX = 20_000
DEATH_REASONS = {
    number: name.removeprefix("DEATH_REASON_").lower()
    for name, number in DeathReason.items()
    if number
}


def deaths_of(record: Record) -> DeathHistory | None:
    """Returns None unless the record has passed through a dead-letter exchange."""
    for header in record.headers:
        if header.name == DEATHS_HEADER:
            return parse_deaths(header.value)
    return None


def parse_deaths(value: bytes) -> DeathHistory | None:
    """Returns None unless the value is a history. A producer may use the header's name too."""
    try:
        # Any producer can make up a history of a million entries, which would take seconds.
        if len(value) > _UNCOUNTED_BYTES_MAX and not _has_few_fields(memoryview(value)):
            return None
        history = DeathHistory.FromString(value)
    except DecodeError:
        return None
    return history if history.deaths else None


def _has_few_fields(value: memoryview) -> bool:
    """Returns whether an encoded history and its entries are small enough to parse quickly."""
    parts = [value[begin:end] for _, _, begin, end in islice(fields_of(value), 2 * DEATHS_MAX)]
    large = (part for part in parts if len(part) > _UNCOUNTED_BYTES_MAX)
    fields = islice(chain.from_iterable(map(fields_of, large)), _FIELDS_MAX)
    return len(parts) < 2 * DEATHS_MAX and sum(1 for _ in fields) < _FIELDS_MAX


def reason_of(history: DeathHistory) -> str:
    """Returns the reason of the latest death: the consumer's own words, or else AMQP's."""
    return history.origin.reason or DEATH_REASONS.get(history.deaths[0].reason, "unspecified")


def death_summary(history: DeathHistory) -> dict[str, str]:
    """Returns the headers in which RabbitMQ describes the first and the last death."""
    fields = {}
    for which, death in (("first", history.first), ("last", history.deaths[0])):
        fields[f"x-{which}-death-exchange"] = death.exchange
        fields[f"x-{which}-death-queue"] = death.queue
        fields[f"x-{which}-death-reason"] = DEATH_REASONS.get(death.reason, "")
    if history.HasField("origin"):  # A repeated death keeps the exchange of its first time.
        fields["x-last-death-exchange"] = history.origin.exchange
    return fields


def add_death(
    record: Record, death: Death, origin: DeathOrigin | None = None, failed_deliveries: int = 0
) -> DeathHistory:
    """Records one more death, and removes the record's delay and TTL. Returns the new history.

    A repeated death in the same queue and for the same reason only raises the count of the first.
    """
    before = deaths_of(record) or DeathHistory(
        first=Death(queue=death.queue, reason=death.reason, exchange=death.exchange)
    )
    history = DeathHistory(first=before.first, deaths=[death], origin=origin)
    history.failed_deliveries = min(before.failed_deliveries + failed_deliveries, 2**32 - 1)
    latest = history.deaths[0]
    if record.ttl_ms:
        latest.original_ttl_ms = record.ttl_ms
    for earlier in before.deaths:
        if (earlier.queue, earlier.reason) == (death.queue, death.reason):
            latest.CopyFrom(earlier)
        elif len(history.deaths) < DEATHS_MAX:
            history.deaths.append(earlier)
    latest.count = min(latest.count + 1, 2**53 - 1)
    remove_headers(record, lambda name: name == DEATHS_HEADER)
    value = history.SerializeToString(deterministic=True)
    record.headers.add(name=DEATHS_HEADER, value=value, type=HEADER_TYPE_BYTES)
    record.ClearField("due")
    record.ClearField("expiry")
    return history


def cycle_queues(history: DeathHistory) -> set[str]:
    """Returns the queues that the record has left since a consumer last rejected it.

    If it returned to one of them, it would circulate for ever.
    """
    queues = set()
    for death in history.deaths:
        if death.reason == DEATH_REASON_REJECTED:
            break
        queues.add(death.queue)
    return queues
