"""Formats traces for a terminal.

A trace describes one record, and then its deliveries in each subscription: the first, and one more
for each redrive. All text from users passes through `shown`, which escapes control characters.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.base.field_text import enum_name
from node.base.records.headers import names_sns_topic
from node.base.units import shown_duration
from node.cli.activity.accounts import cause_name
from node.cli.framework.given_names import QUEUE_SUBSCRIPTION
from node.cli.framework.output import shown, shown_bytes, shown_name, shown_time
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import REMOVAL_CAUSE_REDRIVE

_RANGES_MAX = 10
_STATES = {
    pb.TRACE_STATE_WAITING: "waiting",
    pb.TRACE_STATE_LEASED: "leased",
    pb.TRACE_STATE_DEAD_LETTERING: "given up, and still in its queue",
    pb.TRACE_STATE_DEAD_LETTERED: "dead-lettered",
    pb.TRACE_STATE_REDRIVEN: "redriven",
    pb.TRACE_STATE_SETTLED: "settled",
    pb.TRACE_STATE_PASSED: "passed by the committed position",
    pb.TRACE_STATE_FILTERED_OUT: "filtered out",
    pb.TRACE_STATE_NOT_ADDRESSED: "skipped, since it was redriven for another subscription",
    pb.TRACE_STATE_BEFORE_START: "skipped, since the subscription started after it",
    pb.TRACE_STATE_DELETED: "no longer stored",
    pb.TRACE_STATE_ABORTED: "never delivered, since its transaction was aborted",
    pb.TRACE_STATE_PREPARED: "settled by a transaction that is still open",
}
_ABSENCES = {
    pb.RECORD_PRESENCE_DELETED: "deleted",
    pb.RECORD_PRESENCE_ABORTED: "aborted",
    pb.RECORD_PRESENCE_NOT_WRITTEN: "not written yet",
    pb.RECORD_PRESENCE_UNSPECIFIED: "not known",
}


def trace_lines(response: pb.TraceRecordResponse, *, is_search: bool) -> list[str]:
    """Returns the lines of all traces, followed by the extent of a search."""
    blocks = [list(_record(trace, "Record")) for trace in response.traces]
    blocks += [list(_record(trace, "Original")) for trace in response.originals]
    if is_search:
        blocks.append(list(_search(response)))
    return [line for block in blocks for line in ("", *block)][1:]


def _field(name: str, text: str, *, depth: int = 1) -> str:
    return f"{'  ' * depth}{name:<12} {text}"


def _record(trace: pb.RecordTrace, title: str) -> Iterator[str]:
    partial = " (partial answer)" if trace.is_partial else ""
    yield f"{title} {shown_name(trace.topic)} {trace.partition}:{trace.offset}{partial}"
    if trace.presence in _ABSENCES:
        yield _field("state", _ABSENCES[trace.presence])
    if trace.append_time_ms:
        yield _field("stored", shown_time(trace.append_time_ms))
    if trace.entry_id:
        yield _field("entry id", trace.entry_id)
    if trace.HasField("producer"):
        producer = trace.producer
        details = f"id {producer.producer_id}, epoch {producer.epoch}, sequence {producer.sequence}"
        yield _field("producer", f"{producer.name or 'unnamed'} ({details})")
    for name in ("key", "subject", "dedup_id"):
        if value := getattr(trace.record, name):
            yield _field(name.replace("_", " "), shown(value))
    for header in trace.record.headers:
        if header.name == "traceparent":
            yield _field(header.name, shown(header.value))
        elif names_sns_topic(header):
            yield _field("SNS topic", shown(header.value))
    if trace.HasField("value_bytes"):
        yield _field("value", shown_bytes(trace.value_bytes))
    if trace.HasField("origin"):
        yield _field("origin", shown_name(_origin(trace.origin)))
    yield from (_field("held back", shown(wait.message)) for wait in trace.waits)
    yield from (_field("note", shown_name(shown(note))) for note in trace.notes)
    for subscription in trace.subscriptions:
        yield ""
        yield from _subscription(trace, subscription)
    if trace.omitted_subscriptions:
        yield ""
        yield f"  Further subscriptions: {trace.omitted_subscriptions}. Use --subscription."


def _origin(origin: pb.RecordOrigin) -> str:
    kinds = {pb.ORIGIN_KIND_DEAD_LETTER: "dead letter", pb.ORIGIN_KIND_MOVE: "moved copy"}
    kind = kinds.get(origin.kind, "redriven copy")
    if not origin.topic:
        return kind
    position = f" {origin.partition}:{origin.offset}" if origin.HasField("offset") else ""
    if origin.subscription == QUEUE_SUBSCRIPTION:
        return f"{kind} of queue {shown(origin.topic)}{position}"
    subscription = f", subscription {shown(origin.subscription)}" if origin.subscription else ""
    return f"{kind} of {shown(origin.topic)}{position}{subscription}"


def _subscription(trace: pb.RecordTrace, subscription: pb.SubscriptionTrace) -> Iterator[str]:
    kind = enum_name(pb.SubscriptionKind.DESCRIPTOR, subscription.kind).lower()
    last = subscription.deliveries[-1]
    state = _STATES.get(last.state, "not known")
    if last.removal_cause == REMOVAL_CAUSE_REDRIVE:
        state = "redriven or moved"
    elif last.HasField("removal_cause") and last.state != pb.TRACE_STATE_DEAD_LETTERED:
        state = f"removed ({cause_name(last.removal_cause)})"
    redrives = len(subscription.deliveries) - 1
    noun = "redrives" if redrives > 1 else "redrive"
    after = f", after {redrives} {noun}" if redrives else ""
    name = trace.topic if subscription.name == QUEUE_SUBSCRIPTION else subscription.name
    yield f"  {shown_name(name)} ({kind}): {state}{after}"
    for number, delivery in enumerate(subscription.deliveries):
        if number:
            at = f"{shown_time(delivery.append_time_ms)}  " if delivery.append_time_ms else ""
            partition = delivery.partition if delivery.HasField("partition") else trace.partition
            yield _field("redriven", f"{at}as {partition}:{delivery.offset}", depth=2)
        yield from (_field(name, text, depth=2) for name, text in _delivery(delivery))


def _delivery(delivery: pb.DeliveryTrace) -> Iterator[tuple[str, str]]:
    first = delivery.failed_attempts - len(delivery.attempts) + 1
    for number, attempt in enumerate(delivery.attempts, start=first):
        yield f"failure {number}", f"{shown_time(attempt.at_ms)}  {shown(attempt.reason)}"
    if delivery.HasField("dead_letter"):
        letter = delivery.dead_letter
        yield "given up", f"{shown_time(letter.at_ms)}  {shown(letter.reason)}"
        if letter.HasField("position"):
            position = letter.position
            yield (
                "dead letter",
                f"{shown_name(letter.topic)} {position.partition}:{position.offset}",
            )
        elif letter.topic:
            yield "bound for", shown_name(letter.topic)
    if delivery.delivery_count:
        yield "deliveries", shown(delivery.delivery_count)
    if delivery.HasField("position"):
        yield "position", str(delivery.position)
    if delivery.HasField("holder"):
        yield "owner" if delivery.HasField("position") else "held by", _holder(delivery.holder)
    for wait in delivery.waits:
        until = f" Due at {shown_time(wait.until_ms)}." if wait.HasField("until_ms") else ""
        yield "why", shown_name(shown(wait.message)) + until
    yield from (("note", shown_name(shown(note))) for note in delivery.notes)


def _holder(holder: pb.TracedHolder) -> str:
    parts = [f"session {shown(holder.session_id)}"]
    if holder.lease_id:
        parts.append(f"lease {holder.lease_id}")
    if holder.HasField("remaining_ms"):
        parts.append(f"{shown_duration(holder.remaining_ms)} left")
    return f"{shown(holder.consumer_name or 'unnamed consumer')} ({', '.join(parts)})"


def _search(response: pb.TraceRecordResponse) -> Iterator[str]:
    read = [part for part in response.scanned if part.scanned_records]
    if response.from_dedup_window:
        yield "Found in the deduplication window. Older records with this id were not searched."
    else:
        yield f"Records searched: {sum(part.scanned_records for part in read):,}."
    for part in read[:_RANGES_MAX]:
        rest = (
            f"; {part.remaining_records:,} older records remain" if part.remaining_records else ""
        )
        offsets = f"offsets {part.first_offset} to {part.end_offset - 1}"
        yield f"  partition {part.partition}: {offsets}{rest}"
    if len(read) > _RANGES_MAX:
        yield f"  and {len(read) - _RANGES_MAX} more partitions; `-o json` lists them"
    for part in response.scanned:
        if part.HasField("error"):
            yield f"  partition {part.partition} was skipped: {shown(part.error.message)}"
    if response.next_page_token:
        yield f"The search is incomplete. Continue with --page-token {response.next_page_token}"
