"""Executes the requests that are sent to ActiveMQ.Scheduler.Management.

A request is a message whose properties ask to browse or remove *jobs*. A job is stored either as a
schedule or as a delayed record in a queue, so each action covers both.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from node.api.context import RequestContext
from node.api.destinations.calls import NamedQueue
from node.api.destinations.directory import DIRECT_SUFFIX, TOPIC_SUFFIX
from node.api.names import unescape
from node.protocols.activemq.destinations.browsing import browse, browse_request
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.records import (
    JOB_ID,
    REPORT_TYPE,
    generated_id,
    message_of,
)
from node.protocols.activemq.destinations.scheduling import integer_property
from quorumq.v1 import admin_pb2, schedules_pb2
from quorumq.v1.queues_pb2 import ListQueuesRequest
from quorumq.v1.records_pb2 import Record

_ACTION = "AMQ_SCHEDULER_ACTION"
_START = "ACTION_START_TIME"
_END = "ACTION_END_TIME"


class _Job(NamedTuple):
    """Describes a schedule or a delayed message. It has no record if the caller may not see it."""

    job_id: str
    due_at_ms: int
    destination: Destination
    record: Record | None
    cancel: Callable[[RequestContext], Awaitable[object]]


async def manage(
    request: Message, parts: ClientParts, send: Callable[[Message], Awaitable[None]]
) -> None:
    """Ignores an unknown action, as ActiveMQ does. Raises DestinationError and RequestRefused."""
    action = request.properties.get(_ACTION)
    job_id = request.properties.get(JOB_ID)
    reply_to = request.reply_to
    if action == "REMOVE" and isinstance(job_id, str):
        await _remove(job_id, parts)
    elif action == "REMOVEALL":
        async for job in _jobs_within(request, parts):
            await parts.retrying(job.cancel)
    elif action == "BROWSE" and reply_to is not None:
        number = 0
        async for job in _jobs_within(request, parts):
            if job.record is not None:
                number += 1
                await send(_report(job, reply_to, generated_id(request.message_id, 0, number)))


def _report(job: _Job, reply_to: Destination, message_id: str) -> Message:
    assert job.record is not None
    message = message_of(job.record, job.destination, is_due=False)
    message.properties[JOB_ID] = job.job_id
    return replace(
        message,
        destination=reply_to,
        original_destination=job.destination,
        message_id=message_id,
        type=REPORT_TYPE,
        is_persistent=False,
        expires_at_ms=0,
    )


async def _remove(job_id: str, parts: ClientParts) -> None:
    request = schedules_pb2.CancelScheduleRequest(schedule_id=job_id)
    response = await parts.retrying(partial(parts.api.schedules.cancel_schedule, request))
    if not response.existed:
        async for job in _delayed_messages(parts, job_id):
            await parts.retrying(job.cancel)


async def _jobs_within(request: Message, parts: ClientParts) -> AsyncIterator[_Job]:
    """Yields the jobs that are due in the request's time range, or all jobs if it has none."""
    start = integer_property(request, _START)
    end = integer_property(request, _END)
    for jobs in (_schedules(parts), _delayed_messages(parts, None)):
        async for job in jobs:
            if start is None or end is None or start <= job.due_at_ms <= end:
                yield job


async def _schedules(parts: ClientParts) -> AsyncIterator[_Job]:
    api = parts.api.schedules
    request = schedules_pb2.ListSchedulesRequest(with_records=True)
    async for page in parts.pages(api.list_schedules, request):
        for schedule in page.schedules:
            destination = _topic_named(schedule.topic)
            if schedule.queue:
                destination = Destination(Kind.QUEUE, schedule.queue.removesuffix(DIRECT_SUFFIX))
            cancellation = schedules_pb2.CancelScheduleRequest(schedule_id=schedule.schedule_id)
            cancel = partial(api.cancel_schedule, cancellation)
            record = schedule.record if schedule.HasField("record") else None
            yield _Job(schedule.schedule_id, schedule.next_at_ms, destination, record, cancel)


async def _delayed_messages(parts: ClientParts, job_id: str | None) -> AsyncIterator[_Job]:
    async for queue in _queues_with_delays(parts):
        request = browse_request(queue, [admin_pb2.RECORD_STATE_DELAYED])
        request.header_name = JOB_ID
        if job_id is not None:
            request.header_value = job_id.encode(errors="surrogatepass")
        destination = Destination(Kind.QUEUE, queue.name.removesuffix(DIRECT_SUFFIX))
        if (topic := parts.api.destinations.directory.held_for(queue)) is not None:
            destination = _topic_named(topic)
        async for browsed in browse(parts, request):
            cancellation = admin_pb2.CancelRecordsRequest(
                topic=queue.topic,
                subscription=queue.subscription,
                subscription_id=queue.subscription_id,
                records=[
                    admin_pb2.RecordToCancel(partition=browsed.partition, offset=browsed.offset)
                ],
            )
            value = next(header.value for header in browsed.record.headers if header.name == JOB_ID)
            cancel = partial(parts.api.admin.cancel_records, cancellation)
            yield _Job(
                value.decode(errors="replace"),
                browsed.due_at_ms,
                destination,
                browsed.record,
                cancel,
            )


def _topic_named(full_name: str) -> Destination:
    name = full_name.partition("/")[2]
    return Destination(Kind.TOPIC, (unescape(name) or name).removesuffix(TOPIC_SUFFIX))


async def _queues_with_delays(parts: ClientParts) -> AsyncIterator[NamedQueue]:
    api = parts.api.destinations
    request = ListQueuesRequest(with_counts=True)
    async for page in parts.pages(parts.api.queues.list_queues, request):
        for info in page.queues:
            may_have_some = info.delayed_messages or not info.HasField("delayed_messages")
            queue = api.directory.queue(parts.namespace, info.name) if may_have_some else None
            if queue is None or queue.is_stream:
                continue
            if api.may_consume(queue.topic, queue.subscription, parts.new_context()):
                yield queue
