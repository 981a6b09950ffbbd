"""Turns the properties `AMQ_SCHEDULED_*` into the delay of a record, or into a schedule.

A single delay is stored in the record. A repetition, a cron expression or a very long delay needs a
schedule. A topic's delayed records wait in its *holding queue* (see the README of `activemq`).
"""

from __future__ import annotations

import re
from dataclasses import replace

from node.api.destinations.calls import SendTarget
from node.api.records import ACTIVEMQ_PREFIX, TTL_MS_MAX
from node.base.records.batches import batch_of
from node.base.records.ingest import ADAPTED_TIME_MS_MAX, BatchRefused, ingest
from node.base.rpc.errors import refused_of
from node.protocols.activemq.destinations.errors import DestinationError, Problem, error_of
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.records import (
    CRON,
    DELAY,
    JOB_ID,
    PERIOD,
    REPEAT,
    record_of,
    short_id,
)
from node.protocols.activemq.destinations.targets import Copy
from quorumq.v1.records_pb2 import Record
from quorumq.v1.schedules_pb2 import CreateScheduleRequest, ScheduleTiming

_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")
# Matches a cron field of the form `*/step` or `first-last/step`.
_STEP = re.compile(r"(?:\*|([0-9]{1,2})-([0-9]{1,2}))/([1-9][0-9]?)")
# Matches a cron expression that restricts both the day of month and the weekday, without L or #.
_BOTH_DAY_FIELDS = re.compile(r"\S+ \S+ (?![*?] )[^ Ll]+ \S+ (?![*?]$)[^ Ll#]+")
_CRON_RANGES = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 6))


def is_scheduled(message: Message) -> bool:
    """Returns whether a message asks for a later delivery.

    A message with a job id does not: it has been scheduled before, and a consumer is forwarding it.
    """
    properties = message.properties
    if not properties or properties.get(JOB_ID) is not None:
        return False
    return any(properties.get(name) is not None for name in (DELAY, PERIOD, CRON))


def lacks_holding_queue(message: Message, copies: tuple[Copy, ...]) -> bool:
    """Returns whether the message has a single delay, and a target topic has no holding queue."""
    if all(copy.queue or copy.holding for copy in copies):
        return False
    try:
        timing = _timing(message)
    except DestinationError:  # `scheduled_copy` reports it.
        return False
    return _fits_record(timing) and timing.delay_ms > 0


def scheduled_copy(message: Message, copy: Copy, copy_index: int) -> Record | CreateScheduleRequest:
    """Returns the record to store now, or the schedule to create. Raises DestinationError.

    A topic's message goes to those who subscribe when it is due. It therefore waits in the topic's
    holding queue, and needs a schedule if there is none.

    `copy_index` gives each copy of a message its own job id.
    """
    timing = _timing(message)
    job_id = short_id(f"{message.message_id}/{copy_index}" if copy_index else message.message_id)
    message = replace(message, properties={**message.properties, JOB_ID: job_id})
    ttl_ms = message.expires_at_ms - message.timestamp_ms if message.timestamp_ms else 0
    has_queue = copy.queue or copy.holding
    if _fits_record(timing) and (has_queue or not timing.delay_ms):
        if ttl_ms > 0:  # The time to live begins when the message is due.
            message.timestamp_ms += timing.delay_ms
            message.expires_at_ms += timing.delay_ms
        record = record_of(message, copy.destination)
        if timing.delay_ms:
            record.delay_ms = timing.delay_ms
        return record
    if not copy.target.is_replicated:
        text = "a temporary destination supports AMQ_SCHEDULED_DELAY, but no repetition"
        raise DestinationError(Problem.UNSUPPORTED, text)
    record = record_of(message, copy.destination)
    record.ClearField("expiry")
    if ttl_ms > 0:
        record.ttl_ms = min(ttl_ms, ADAPTED_TIME_MS_MAX)
    request = CreateScheduleRequest(schedule_id=job_id, record=record, timing=timing)
    if copy.queue:
        request.queue = copy.queue
    else:
        request.topic = copy.target.resource
    return request


def delay_target(record: Record, copy: Copy) -> SendTarget:
    """Returns where a record with a delay waits. Raises DestinationError if its topic would refuse
    the record, since nobody could be told when it is due."""
    if copy.holding is not None and (limits := copy.holding.limits) is not None:
        due = Record()
        due.CopyFrom(record)
        due.ClearField("due")
        try:
            ingest(batch_of([due.SerializeToString()]), limits, has_producer=False)
        except BatchRefused as failure:
            raise error_of(refused_of(failure)) from None
    return copy.holding or copy.target


def integer_property(message: Message, name: str) -> int | None:
    """Accepts text too, which is all that STOMP has. Raises DestinationError."""
    value = message.properties.get(name)
    if value is None:
        return None
    if isinstance(value, str) and _INTEGER.fullmatch(value.strip()):
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    raise DestinationError(Problem.INVALID_MESSAGE, f"{name} must be an integer")


def _fits_record(timing: ScheduleTiming) -> bool:
    is_recurring = timing.cron or timing.repeat or timing.endless
    return not is_recurring and timing.delay_ms <= TTL_MS_MAX


def _timing(message: Message) -> ScheduleTiming:
    delay_ms = max(0, integer_property(message, DELAY) or 0)
    period_ms = max(0, integer_property(message, PERIOD) or 0)
    repeat = integer_property(message, REPEAT) or 0
    cron = _standard_cron(str(message.properties.get(CRON) or ""))
    if _BOTH_DAY_FIELDS.fullmatch(cron):
        cron = ACTIVEMQ_PREFIX + cron
    if cron and not repeat:
        return ScheduleTiming(cron=cron)
    return ScheduleTiming(
        delay_ms=delay_ms or period_ms,
        period_ms=period_ms,
        repeat=max(0, repeat),
        endless=repeat < 0,
        cron=cron,
    )


def _standard_cron(text: str) -> str:
    """Rewrites steps as lists of values where ActiveMQ and crontab would disagree.

    For ActiveMQ, `/n` selects the multiples of n. A crontab counts from the start of the range.
    """
    if not text.isascii():
        raise DestinationError(Problem.INVALID_MESSAGE, f"{CRON} must be ASCII")
    fields = text.split(maxsplit=len(_CRON_RANGES))
    for index, (field, (least, most)) in enumerate(zip(fields, _CRON_RANGES, strict=False)):
        if match := _STEP.fullmatch(field):
            first = int(match[1] or least)
            last = int(match[2] or most)
            step = int(match[3])
            multiples = range(first - first % step + step, last + 1, step)
            if first % step and multiples:
                fields[index] = ",".join(map(str, multiples))
    return " ".join(fields)
