"""Finds the problems of one topic or subscription in its statistics."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from node.api.admin.problems.model import NOTICE, WARNING, problem
from node.base.blocking_text import blocking_remedy
from node.base.control_text import described_limit, described_pause
from node.base.rpc.readable_names import readable
from node.base.units import counted, shown_duration
from node.store.metadata.former_queues import REMNANT_PREFIX
from node.store.metadata.topics.labels import owners_label
from quorumq.v1 import admin_pb2 as pb

BEHIND_MS = 60_000
_GROWTH_RECORDS_MIN = 100
_UNSETTLED_MS_MAX = 30 * 60_000
_TRANSACTION_MS_MAX = 120_000
_DEAD_LETTER_MS_MAX = 10_000
_BLOCKING_ATTEMPTS_MIN = 5
_BLOCKING_MS_MIN = 5_000
_LOSS_SHOWN_MS = 5 * 60_000


def topic_problems(topic: pb.TopicStatistics) -> Iterator[pb.Problem]:
    blocking = topic.blocking_transaction
    if blocking.age_ms > _TRANSACTION_MS_MAX:
        age = shown_duration(blocking.age_ms)
        summary = f"a transaction has held back {_name(topic.name)} for {age}"
        advice = "Consumers get nothing behind its first record. Abort it if its producer is gone"
        stall = problem("transaction_stalls", NOTICE, summary, advice, value=blocking.age_ms / 1000)
        stall.transaction_id = blocking.transaction_id
        yield stall
    if topic.is_dead_letter_topic and (count := topic.dead_letter_records):
        summary = f"{counted(count, 'dead letter')} in {_name(topic.name)}"
        advice = "Read why these records failed, fix the cause and redrive them"
        yield problem("dead_letters", NOTICE, summary, advice, value=count)


def subscription_problems(
    one: pb.SubscriptionStatistics, *, dead_letters: int, earlier_peak: int | None, now_ms: int
) -> Iterator[pb.Problem]:
    """`dead_letters` is the count of its topic. `earlier_peak` is its largest backlog in the
    minutes before the last BEHIND_MS, which is needed only if it `is_behind`."""
    is_blocked = _is_blocked(one, now_ms)
    if is_blocked:
        yield _blocking_problem(one)
    elif (count := one.failing_records) and one.kind == pb.SUBSCRIPTION_KIND_QUEUE:
        summary = f"{counted(count, 'failing record')} in {_label(one)}"
        advice = "They are being retried. Trace one to read why its attempts failed"
        yield problem("failing_records", NOTICE, summary, advice, value=count)
    if one.stopped_partitions:
        yield _stop_problem(one)
    yield from _dead_letter_problems(one)
    if one.controls.paused:
        yield _pause_problem(one, now_ms)
    elif not (is_blocked and one.consumers):  # More consumers would not help.
        yield from _backlog_problems(one, dead_letters, earlier_peak)
    count = one.retention_dropped_records
    if count and now_ms - one.retention_dropped_at_ms < _LOSS_SHOWN_MS:
        summary = f"retention has removed {counted(count, 'unprocessed record')} from {_label(one)}"
        advice = "Raise the topic's retention, or add consumers"
        yield problem("retention_drops", NOTICE, summary, advice, value=count)


def is_behind(one: pb.SubscriptionStatistics) -> bool:
    """Returns whether the backlog is too old to come from a burst or a pause between commits."""
    is_large = one.backlog_records - one.delayed_records >= _GROWTH_RECORDS_MIN
    return is_large and one.oldest_unsettled_ms > BEHIND_MS


def _is_blocked(one: pb.SubscriptionStatistics, now_ms: int) -> bool:
    """Returns whether a stream's record has failed for longer than a few retries take."""
    if not one.HasField("blocking_record"):
        return False
    record = one.blocking_record
    if record.is_given_up and now_ms - record.last_failed_at_ms > _DEAD_LETTER_MS_MAX:
        return True
    failing_ms = now_ms - record.first_failed_at_ms
    if record.failed_attempts >= _BLOCKING_ATTEMPTS_MIN:
        return failing_ms >= _BLOCKING_MS_MIN
    return failing_ms > BEHIND_MS and is_behind(one)


def _blocking_problem(one: pb.SubscriptionStatistics) -> pb.Problem:
    record = one.blocking_record
    attempts = counted(record.failed_attempts, "failed attempt")
    summary = (
        f"the record at offset {record.offset} holds back partition {record.partition} of"
        f" {_label(one)} after {attempts}"
    )
    advice = blocking_remedy(one.topic, one.name, record)
    if not one.dead_letter_topic:
        advice += ". With a dead-letter topic, the subscription gives up such records by itself"
    if one.failing_records > 1:
        advice += f". `subscription describe` lists the records of {one.failing_records} partitions"
    blocked = problem("stream_blocked", WARNING, summary, advice, value=record.failed_attempts)
    blocked.blocking_record.CopyFrom(record)
    return blocked


def _backlog_problems(
    one: pb.SubscriptionStatistics, dead_letters: int, earlier_peak: int | None
) -> Iterator[pb.Problem]:
    due = one.backlog_records - one.delayed_records
    # Leases prove nothing, because the pending entries of a Redis consumer outlive it.
    is_consumed = one.consumers or one.polled_partitions or one.known_as == "MQTT mapping"
    if due > 0 and not is_consumed and not one.is_partial:
        # Dead letters are a problem of their own, and wait for an operator.
        if not one.is_dead_letter_queue or due > dead_letters:
            advice = f"It has a backlog of {counted(due, 'record')}. {_remedy(one)}"
            summary = f"{_label(one)} has no consumers"
            yield problem("no_consumers", NOTICE, summary, advice, value=due)
    elif one.controls.rate_limit and one.oldest_lease_ms <= _UNSETTLED_MS_MAX:
        # The limit explains an old backlog, but not a consumer that holds a record for so long.
        if due > 0 and one.oldest_unsettled_ms > BEHIND_MS:
            summary = f"{_label(one)} is {described_limit(one.controls)}"
            advice = f"It has a backlog of {counted(due, 'record')}"
            yield problem("rate_limited", NOTICE, summary, advice, value=due)
    elif one.oldest_unsettled_ms > _UNSETTLED_MS_MAX:
        age_ms = one.oldest_unsettled_ms
        summary = f"a record has been unsettled in {_label(one)} for {shown_duration(age_ms)}"
        advice = "A consumer may be stuck. Disconnecting it gives its records to the others"
        yield problem("consumers_behind", NOTICE, summary, advice, value=age_ms / 1000)
    elif earlier_peak is not None and one.backlog_records >= earlier_peak + _GROWTH_RECORDS_MIN:
        summary = f"the backlog of {_label(one)} is growing"
        advice = (
            f"It rose from {earlier_peak:,} to {counted(one.backlog_records, 'record')}. Add"
            " consumers or make them faster"
        )
        yield problem("backlog_grows", NOTICE, summary, advice, value=one.backlog_records)


def _stop_problem(one: pb.SubscriptionStatistics) -> pb.Problem:
    summary = f"disk space is short, so the publishers of {_label(one)} are stopped"
    unsettled = one.backlog_records + one.leased_records
    if one.dead_lettering_records > unsettled or one.consumers:
        advice = f"It keeps {counted(one.dead_lettering_records, 'dead letter')}. {_commands(one)}"
    else:
        advice = f"Nobody consumes its {counted(unsettled, 'record')}. {_remedy(one)}"
    return problem("publishers_stopped", WARNING, summary, advice, value=one.stopped_partitions)


def _pause_problem(one: pb.SubscriptionStatistics, now_ms: int) -> pb.Problem:
    left = shown_duration(max(0, one.controls.paused_until_ms - now_ms))
    summary = f"{_label(one)} is {described_pause(one.controls, f'for another {left}')}"
    advice = f"It has a backlog of {counted(one.backlog_records, 'record')}"
    return problem("paused", NOTICE, summary, advice, value=one.backlog_records)


def _remedy(one: pb.SubscriptionStatistics) -> str:
    if one.is_dead_letter_queue:
        return "It receives dead letters. Review them, or start a consumer"
    if one.known_as == "MQTT session":
        return (
            "Its MQTT client is offline. Delete the session if the client will not return, or limit"
            " it with a policy"
        )
    noun = one.known_as or "subscription"
    return f"Start a consumer, or delete the {noun} if it is no longer needed"


def _dead_letter_problems(one: pb.SubscriptionStatistics) -> Iterator[pb.Problem]:
    count = one.dead_lettering_records
    if one.lacks_dead_letter_target:
        target = f"topic {_name(one.dead_letter_topic)}" if one.dead_letter_topic else "exchange"
        summary = f"the dead-letter {target} of {_label(one)} does not exist"
        advice = _commands(one) if one.dead_letter_wait_reason else ""
        yield problem("no_dead_letter_target", WARNING, summary, advice, value=count)
    elif one.dead_letter_wait_reason:
        summary = f"the dead letters of {_label(one)} wait: {one.dead_letter_wait_reason}"
        yield problem("dead_letters_wait", WARNING, summary, _commands(one), value=count)
    elif one.oldest_dead_letter_ms > _DEAD_LETTER_MS_MAX:
        summary = f"the dead letters of {_label(one)} are not stored yet"
        advice = "Check that their destination accepts records"
        yield problem("dead_letters_wait", NOTICE, summary, advice, value=count)


def _commands(one: pb.SubscriptionStatistics) -> str:
    letters = shlex.join([one.topic, "--kept-by", one.name])
    redrive = "`dlq redrive` retries them"
    if f"/{REMNANT_PREFIX}" in f"/{one.topic}/{one.name}":  # Their queue was deleted.
        redrive = f"`quorumq dlq redrive {letters} --to TOPIC SUBSCRIPTION` moves them"
    listing = f"`quorumq dlq list {letters}` lists the letters"
    return f"{listing}, {redrive}, and `dlq purge` discards them"


def _label(one: pb.SubscriptionStatistics) -> str:
    return owners_label(_name(one.topic), _name(one.name), one.known_as)


def _name(stored: str) -> str:
    """A hashed name stays as it is, because the console and the command line can look it up."""
    return stored if stored.endswith(".sha") else readable(stored)
