"""Turns the records that a queue has given up into those that their destinations store.

For a dead-letter exchange, a record gets a *death*: an entry in its history, like RabbitMQ's
`x-death`. For a dead-letter topic, it gets headers that describe its origin (letters.py).
"""

from __future__ import annotations

from datetime import UTC, datetime

from node.base.records.deaths import DEATHS_HEADER, add_death, cycle_queues
from node.base.records.extra_keys import extra_keys_of
from node.base.records.headers import (
    exchange_of,
    remove_exchange,
    remove_headers,
    remove_route,
    with_headers,
)
from node.base.records.ingest import RESERVED_PREFIX
from node.delivery.dead_letters.letters import (
    BARE_HEADER,
    BATCH_BYTES,
    encoded,
    without_oldest_deaths,
)
from node.delivery.dead_letters.reading import GivenUp
from node.delivery.dead_letters.routes import RoutedLetter
from node.delivery.queue.leader.planner import EXPIRED, MAXLEN
from node.partition.queues.rows import DeadLetters, FailedAttempt, History
from node.partition.queues.update import REJECTED, LetterRoute, shown_reason
from node.partition.queues.update_applier import RELEASED
from node.store.metadata.topics.subscription_settings import QueueSettings
from quorumq.v1 import queues_pb2
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, Death, DeathOrigin, DeathReason
from quorumq.v1.records_pb2 import Record

_LISTED_KEYS_MAX = 100  # A death lists this many of a record's additional routing keys.


def dead_letter(
    record: Record,
    queue: str,
    reason: DeathReason,
    origin: DeathOrigin,
    routing_key: str | None,
    failed_deliveries: int = 0,
) -> RoutedLetter:
    """Turns the record into the message that the dead-letter exchange routes."""
    origin.exchange = exchange_of(record)
    origin.routing_key = record.subject
    if not (record.subject or origin.exchange):
        record.subject = queue  # It was sent to the queue itself, as if by the default exchange.
    extra_keys = extra_keys_of(record)
    shown = extra_keys.shown if extra_keys else ()
    death = Death(
        queue=queue,
        reason=reason,
        first_at_ms=origin.at_ms,
        exchange=origin.exchange,
        routing_keys=[record.subject, *shown[:_LISTED_KEYS_MAX]],
    )
    history = add_death(record, death, origin, failed_deliveries)
    # A record from a dead-letter topic has such headers.
    remove_headers(record, lambda name: name.startswith(RESERVED_PREFIX))
    if routing_key is None:
        remove_exchange(record)
    else:
        remove_route(record)
        record.subject = routing_key
        extra_keys = None
    record.dedup_id = ""  # The next queue would take a returning message for a repeat.
    skipped = frozenset(cycle_queues(history))
    return RoutedLetter(record, skipped, reason == DEATH_REASON_EXPIRED, extra_keys)


def routed_letter(
    given_up: GivenUp, queue: str, source: DeathOrigin, settings: QueueSettings, route: LetterRoute
) -> RoutedLetter:
    """Converts a letter of a replicated queue. `source` names its subscription and partition."""
    row = given_up.row
    text = shown_reason(row.reason)
    reason = death_reason(row, settings)
    is_explained = reason == queues_pb2.DEATH_REASON_REJECTED and text != REJECTED
    origin = DeathOrigin(
        offset=given_up.offset,
        failed_attempts=row.history.failed_attempts,
        at_ms=row.given_up_at_ms,
        reason=text if is_explained else "",
    )
    origin.MergeFrom(source)
    record = with_headers(given_up.data, row.headers)
    # As in RabbitMQ, only a quorum queue passes its count on.
    failures = _failed_deliveries(row.history) if settings.is_quorum else 0
    return dead_letter(record, queue, reason, origin, route.routing_key, failures)


def _failed_deliveries(history: History) -> int:
    """Counts the failed attempts other than releases. Those whose reasons are no longer kept are
    assumed to be like the oldest that is."""
    reasons = [attempt.reason for attempt in history.attempts]
    starts_with_release = reasons[:1] == [RELEASED]
    attempts = len(reasons) if starts_with_release else history.failed_attempts
    return attempts - reasons.count(RELEASED)


def due_message(given_up: GivenUp) -> RoutedLetter:
    """Converts a delayed message that has become due. It leaves its holding queue as a dead letter,
    but must arrive as an ordinary message."""
    record = Record.FromString(given_up.data)
    record.ClearField("due")
    record.dedup_id = ""
    # In a batch with an origin, a producer's header would pass for the broker's.
    remove_headers(record, lambda header: header == DEATHS_HEADER)
    return RoutedLetter(record, frozenset(), has_expired=False)


def topic_records(
    topic: str, partition: int, queue: str, batch: list[GivenUp], *, are_bare: bool
) -> list[bytes]:
    """Encodes as many dead letters as one command holds, for a dead-letter topic. With `are_bare`,
    they have only the headers, without the original record."""
    records: list[bytes] = []
    size = 0
    last_row = None
    row_headers = b""
    for row, number, offset, data in batch:
        if number != batch[0].number + len(records):
            break  # The command needs consecutive numbers.
        if row is not last_row:
            last_row = row
            row_headers = _headers(topic, partition, queue, row) + row.headers
        if are_bare:
            record = row_headers + encoded([("offset", offset), BARE_HEADER])
        else:
            record = without_oldest_deaths(data) + row_headers + encoded([("offset", offset)])
        size += len(record)
        if records and size > BATCH_BYTES:
            break
        records.append(record)
    return records


def _headers(topic: str, partition: int, queue: str, row: DeadLetters) -> bytes:
    """Returns the headers that all records of the row share."""
    return encoded(
        [
            ("reason", shown_reason(row.reason)),
            ("topic", topic),
            ("partition", partition),
            ("subscription", queue),
            ("attempts", row.history.failed_attempts),
            ("first-at-ms", row.history.failed_at_ms or row.given_up_at_ms),
            ("last-at-ms", row.given_up_at_ms),
            *(("history", _attempt_text(attempt)) for attempt in row.history.attempts),
        ]
    )


def death_reason(row: DeadLetters, settings: QueueSettings) -> queues_pb2.DeathReason:
    if row.reason == EXPIRED:
        return queues_pb2.DEATH_REASON_EXPIRED
    if row.reason == MAXLEN:
        return queues_pb2.DEATH_REASON_MAXLEN
    is_rejected = row.reason == REJECTED or shown_reason(row.reason) != row.reason
    if not is_rejected and 0 < settings.failed_attempts_max <= row.history.failed_attempts:
        return queues_pb2.DEATH_REASON_DELIVERY_LIMIT
    return queues_pb2.DEATH_REASON_REJECTED


def _attempt_text(attempt: FailedAttempt) -> str:
    reason = shown_reason(attempt.reason)
    at = datetime.fromtimestamp(attempt.at_ms / 1000, tz=UTC)
    return f"{at.isoformat(timespec='milliseconds').replace('+00:00', 'Z')} {reason}"
