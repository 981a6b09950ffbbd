"""Explains why a record waits: for its time, its key, a consumer or an open transaction.

TraceRecord shows these reasons. A queue reads its partition with a cursor, and keeps the records
that it has passed but not leased in `Waiting` rows, each for a range of offsets with one history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from zlib import crc32

from node.base.blocking_text import blocking_remedy
from node.base.control_text import shown_rate
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import compile_selector
from node.base.work.pace import time_slice
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.partition.transactions import OpenTransaction
from node.store.metadata.topics.delivery_controls import UNTIL_RESUMED
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.open_transactions import id_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import records_pb2

_SELECTORS_NS_MAX = 20_000_000


@dataclass(frozen=True, slots=True)
class Subject:
    """Describes a waiting record. `row_id` is 0 if the queue's cursor has not reached it."""

    offset: int
    record: records_pb2.Record
    append_time_ms: int
    row_id: int
    row: Waiting
    now_ms: int


def queue_waits(
    subject: Subject,
    queue: Queue,
    settings: QueueSettings,
    leader: QueueLeader | None,
    *,
    sessionless_consumers: int,
) -> list[pb.TraceWait]:
    """Returns every known reason to wait. Without `leader`, only replicated state is used.
    `sessionless_consumers` counts the Redis and MQTT clients, which `leader` does not list."""
    waits = [*_time_waits(subject, settings), *pause_waits(settings, subject.now_ms)]
    if leader is not None:
        waits += _policy_waits(subject, leader)
        waits += _group_waits(subject, leader)
    if queue.is_backpressured:
        text = (
            f"Leasing is paused until {queue.dead_letter_records} pending dead letters have"
            " reached the dead-letter topic or exchange."
        )
        waits.append(pb.TraceWait(reason=pb.WAIT_REASON_PAUSED_BY_DEAD_LETTERS, message=text))
    if queue.leased_records >= settings.leased_records_max:
        text = f"The partition has reached leased_records_max ({settings.leased_records_max})."
        waits.append(pb.TraceWait(reason=pb.WAIT_REASON_LEASE_LIMIT, message=text))
    if settings.rate is not None and not waits:
        rate = shown_rate(settings.rate.deliveries, settings.rate.period_ms)
        text = f"Deliveries are limited to {rate}."
        waits.append(pb.TraceWait(reason=pb.WAIT_REASON_RATE_LIMITED, message=text))
    if sessionless_consumers and not waits:
        text = (
            "It is ready, and waits until a Redis or MQTT client takes it."
            f" Connected: {sessionless_consumers}."
        )
        waits.append(pb.TraceWait(reason=pb.WAIT_REASON_IN_LINE, message=text))
    elif leader is not None and not sessionless_consumers:
        waits += _consumer_waits(subject, settings, leader, is_ready=not waits)
    return waits


def pause_waits(settings: QueueSettings, now_ms: int) -> Iterator[pb.TraceWait]:
    if settings.is_paused(now_ms):
        until_ms = None if settings.pause_end_ms == UNTIL_RESUMED else settings.pause_end_ms
        text = "Deliveries are paused."
        yield pb.TraceWait(reason=pb.WAIT_REASON_PAUSED, message=text, until_ms=until_ms)


def blocking_wait(
    topic: str, subscription: str, blocking: pb.BlockingRecord, offset: int
) -> pb.TraceWait:
    """Explains a stream's blocking record in the trace of itself or of the one at `offset`."""
    if blocking.offset < offset:
        text = (
            f"The position waits for the failing record at offset {blocking.offset}. This one may"
            " have been processed already."
        )
        reason = pb.WAIT_REASON_BEHIND_FAILING_RECORD
        return pb.TraceWait(reason=reason, message=text, behind_offset=blocking.offset)
    remedy = blocking_remedy(topic, subscription, blocking)
    text = f"It has failed, and holds back the partition's position. {remedy}."
    reason = pb.WAIT_REASON_RETRY_BACKOFF
    if blocking.is_given_up:
        reason = pb.WAIT_REASON_DEAD_LETTER_TOPIC_UNAVAILABLE
    return pb.TraceWait(reason=reason, message=text)


def _expires_at_ms(subject: Subject, settings: QueueSettings) -> int:
    """Returns the earlier of the record's own expiry and that by its queue's TTL, or 0 for none."""
    record = subject.record
    stored_ms = subject.append_time_ms
    by_record_ms = record.expires_at_ms
    if not by_record_ms and record.ttl_ms:
        by_record_ms = stored_ms + record.ttl_ms
    queue_ttl_ms = None if settings.rules is None else settings.rules.ttl_ms_of(stored_ms)
    at_ms = by_record_ms
    if queue_ttl_ms is not None:
        due_ms = max(stored_ms, record.deliver_at_ms or stored_ms + record.delay_ms)
        at_ms = min(by_record_ms or due_ms + queue_ttl_ms, due_ms + queue_ttl_ms)
    # The row has the earliest expiry of its records, which may be postponed for a consumer.
    return max(at_ms, subject.row.history.expires_at_ms) if at_ms and settings.rules else at_ms


def _due_at_ms(subject: Subject) -> int:
    """Returns when the record's delay or its retry backoff ends, or 0 if it has none."""
    if subject.row.history.delivery_count:
        return subject.row.due_at_ms
    # A row of delayed records has only the earliest of their times.
    record = subject.record
    if record.deliver_at_ms:
        return record.deliver_at_ms
    return subject.append_time_ms + record.delay_ms if record.delay_ms else 0


def _time_waits(subject: Subject, settings: QueueSettings) -> Iterator[pb.TraceWait]:
    if 0 < _expires_at_ms(subject, settings) <= subject.now_ms:
        text = "Its time to live has passed, so it will be dropped or dead-lettered."
        yield pb.TraceWait(reason=pb.WAIT_REASON_EXPIRED, message=text)
    due_at_ms = _due_at_ms(subject)
    if due_at_ms > subject.now_ms:
        reason = pb.WAIT_REASON_NOT_DUE
        text = "It is not due yet."
        if subject.row.history.failed_attempts:
            reason = pb.WAIT_REASON_RETRY_BACKOFF
            text = "It failed and waits for its retry."
        yield pb.TraceWait(reason=reason, message=text, until_ms=due_at_ms)


def _policy_waits(subject: Subject, leader: QueueLeader) -> Iterator[pb.TraceWait]:
    """Yields the waits for key order, for the consumers' size limits, and for isolation."""
    backlog = leader.scheduler.backlog
    row_id = subject.row_id
    row = subject.row
    is_partition_held = leader.planner.update_hold()
    is_key_held = leader.scheduler.groups.are_held and subject.record.HasField("key")
    if is_partition_held or is_key_held:
        text = (
            "The partition was added to the topic, and delivers once the older partitions are"
            " settled up to their boundary offsets."
        )
        yield pb.TraceWait(reason=pb.WAIT_REASON_BEHIND_KEY, message=text)
    if backlog.key_order is not None and subject.record.HasField("key"):
        blocker = backlog.key_order.blocker(crc32(subject.record.key), subject.offset)
        if blocker is not None:
            yield pb.TraceWait(
                reason=pb.WAIT_REASON_BEHIND_KEY,
                message=f"Its key is held up by the record at offset {blocker}.",
                behind_offset=blocker,
            )
    eligible_bits = backlog.oversized.eligible(row_id, row)  # one bit for each offset of the row
    is_eligible = (eligible_bits >> (subject.offset - row.base_offset)) & 1
    if not is_eligible:
        text = "It exceeds the message size limit of every consumer that it was offered to."
        yield pb.TraceWait(reason=pb.WAIT_REASON_TOO_LARGE, message=text)
    if backlog.needs_isolation(row_id, row):
        text = "A consumer was lost while holding it, so it needs one that holds nothing else."
        yield pb.TraceWait(reason=pb.WAIT_REASON_NEEDS_ISOLATION, message=text)


def _group_waits(subject: Subject, leader: QueueLeader) -> Iterator[pb.TraceWait]:
    """Yields the wait for the record's message group: the records with its key, which all go to
    the one session that owns the group."""
    groups = leader.scheduler.backlog.groups
    record = subject.record
    group = groups.find(crc32(record.key)) if groups and record.HasField("key") else None
    if group is None or leader.scheduler.groups.are_held:
        return
    session = leader.queue.sessions.get(group.session)
    owner = None if session is None else leader.consumers.get(session.session_id)
    if group.blocks and subject.row.due_at_ms <= subject.now_ms:
        text = (
            "Another record of its message group waits for its retry or a transaction, or is too"
            " large for the group's consumer."
        )
    elif session is None:
        return
    elif owner is not None and not any(_selecting([owner], subject)):
        text = f"Its message group belongs to session {session.session_id}, which skips it."
    elif owner is None or not owner.records_left:
        state = "is not connected or pulling" if owner is None else "has no room for it"
        text = f"Its message group belongs to session {session.session_id}, which {state}."
    else:
        return
    yield pb.TraceWait(reason=pb.WAIT_REASON_GROUP_BUSY, message=text)


def _selecting(consumers: list[AttachedConsumer], subject: Subject) -> Iterator[AttachedConsumer]:
    """Yields the consumers whose selector matches the record. After _SELECTORS_NS_MAX of work, the
    remaining selectors are assumed to match."""
    values = selector_lookup(subject.record, subject.row.history.delivery_count + 1)
    has_time = time_slice(_SELECTORS_NS_MAX)
    for consumer in consumers:
        is_assumed = not consumer.selector or not has_time()
        if is_assumed or compile_selector(consumer.selector).selects(values):
            yield consumer


def _consumer_waits(
    subject: Subject, settings: QueueSettings, leader: QueueLeader, *, is_ready: bool
) -> Iterator[pb.TraceWait]:
    """Yields at most one wait. `is_ready` means that no other reason to wait was found."""
    connected = [consumer for consumer in leader.consumers if consumer.detached is None]
    consumers = [*_selecting(connected, subject)]
    # A long poll is only a watcher until there are ready records, and a consumer's credit comes to
    # a partition only then. Their absence therefore explains nothing unless the record is ready.
    if connected and not consumers:
        text = f"It matches the selector of no consumer. Connected: {len(connected)}."
        yield pb.TraceWait(reason=pb.WAIT_REASON_NOT_SELECTED, message=text)
    elif not consumers and (is_ready or not leader.supply.watchers):
        text = "No consumer is connected or pulling."
        if sessions := len(leader.queue.sessions):
            text += f" Sessions of earlier pulls or of disconnected consumers: {sessions}."
        if settings.delay_ms is not None:
            text += f" It goes to the dead-letter exchange once it is {settings.delay_ms} ms old."
        yield pb.TraceWait(reason=pb.WAIT_REASON_NO_CONSUMER, message=text)
    elif is_ready and not any(one.is_active and one.records_left > 0 for one in consumers):
        who = "The active consumer has" if settings.single_active_consumer else "The consumers have"
        text = (
            f"{who} no room for more records. Connected: {len(consumers)}; records of this"
            f" partition on lease: {leader.queue.leased_records}."
        )
        yield pb.TraceWait(reason=pb.WAIT_REASON_WINDOWS_FULL, message=text)
    elif is_ready:
        text = "It is ready and waits for its turn."
        if not subject.row_id:
            text = "The scheduler has not reached it yet."
        yield pb.TraceWait(reason=pb.WAIT_REASON_IN_LINE, message=text)


def transaction_waits(machine: PartitionMachine, offset: int) -> Iterator[pb.TraceWait]:
    """Yields the transactions that keep a stored record from all consumers."""
    blocking = machine.transactions.blocking()
    if blocking is None or offset < machine.stable_offset:
        return
    containing = next(
        (one for one in machine.transactions.writing.values() if one.holds(offset)), None
    )
    if containing is not None:
        text = f"It belongs to {_named(containing)}, and is delivered only if that commits."
        yield _wait(pb.WAIT_REASON_IN_TRANSACTION, text, containing)
    if containing is not blocking:
        text = (
            f"It waits behind {_named(blocking)}, which begins at offset {machine.stable_offset}."
        )
        yield _wait(pb.WAIT_REASON_BEHIND_TRANSACTION, text, blocking)


def prepared_waits(
    machine: PartitionMachine, indexes: Iterable[int], what: str
) -> Iterator[pb.TraceWait]:
    """Yields a wait for each open transaction with one of these log indexes. `what` names the
    settlement or position that the transaction has prepared."""
    wanted = set(indexes)
    for one in machine.transactions.open.values():
        if one.index in wanted:
            text = f"{what} takes effect if {_named(one)} commits."
            yield _wait(pb.WAIT_REASON_PREPARED, text, one)


def _named(transaction: OpenTransaction) -> str:
    return f"the open transaction {id_of(transaction)}"


def _wait(reason: pb.WaitReason, text: str, transaction: OpenTransaction) -> pb.TraceWait:
    return pb.TraceWait(reason=reason, message=text, transaction_id=id_of(transaction))
