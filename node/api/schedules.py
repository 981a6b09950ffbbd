"""Defines the calls of ScheduleService, which protocol adapters use as well."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from node.api.access import schedule_rights as rights
from node.api.access.admission import Admission
from node.api.access.authors import author_of
from node.api.access.rules import AUTHENTICATED, require
from node.api.access.transaction_callers import session_caller
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Permission
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.api.transactions.pending_schedules import PendingSchedules
from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request
from node.base.rpc.paging import page, token_of
from node.messaging.schedules.directory import Schedule
from node.messaging.schedules.occurrences import (
    DUE_HEADER,
    ID_HEADER,
    NUMBER_HEADER,
    RECORD_BYTES_MAX,
    schedule_key,
)
from node.messaging.schedules.service import ScheduleService
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.metadata.topics.names import escape
from quorumq.v1 import schedules_pb2 as pb

__all__ = ["DUE_HEADER", "ID_HEADER", "NUMBER_HEADER", "RECORD_BYTES_MAX", "ScheduleApi"]

_PAGE_RECORD_BYTES = 1 << 20


class ScheduleApi:
    """Offers each RPC of schedules.proto as `await api.schedules.rpc_name(request, context)`.

    An empty namespace stands for the caller's.
    """

    def __init__(
        self, service: ScheduleService, admission: Admission, usage: NamespaceUsage
    ) -> None:
        self._service = service
        self._admission = admission
        self._usage = usage
        self.create_schedule = admission.change("CreateSchedule", self._create, self._create_rule)
        self.list_schedules = admission.query("ListSchedules", self._list, AUTHENTICATED)
        self.cancel_schedule = admission.change("CancelSchedule", self._cancel, AUTHENTICATED)

    def pending(self, session: str) -> PendingSchedules:
        """Returns the schedules of the transaction that `commit_buffered` will run in `session`."""

        async def store(request: pb.CreateScheduleRequest, context: RequestContext) -> Schedule:
            schedule, _ = await self._store(request, context, session_caller(session, context).key)
            return schedule

        create = self._admission.change("CreateSchedule", store, self._create_rule)
        return PendingSchedules(self._service, create)

    def _create_rule(
        self, request: pb.CreateScheduleRequest, context: RequestContext
    ) -> Iterator[Permission]:
        """The name of a queue that this node does not know counts as a topic name."""
        _qualify(request, context)
        topic = request.topic
        key = request.topic
        if request.HasField("queue"):
            key = f"{request.namespace}/{escape(request.queue)}"
            queue = self._service.queues.get(key)
            topic = queue.topic if queue else key
        yield rights.sending_right(topic, key)
        self._admission.reply_rule.check_record(request.record.SerializeToString(), topic, context)

    async def _create(
        self, request: pb.CreateScheduleRequest, context: RequestContext
    ) -> pb.CreateScheduleResponse:
        schedule, existed = await self._store(request, context, "")
        return pb.CreateScheduleResponse(schedule=_info(schedule), already_existed=existed)

    async def _store(
        self, request: pb.CreateScheduleRequest, context: RequestContext, awaited_session: str
    ) -> tuple[Schedule, bool]:
        """Returns the schedule, and whether it existed already. With `awaited_session`, it stays
        pending until that session's transaction commits."""

        def check(topic: Topic) -> None:
            require(context, [rights.sending_right(topic.name)])
            self._usage.check(topic.name)

        _qualify(request, context)
        self._admission.quotas.check(context.principal, Traffic.PRODUCE)
        self._admission.quotas.charge(context.principal, Traffic.PRODUCE, request.ByteSize())
        return await self._service.create(
            request,
            author_of(context.principal),
            Deadline.of(context),
            check=check,
            is_restricted=context.authorizer is not None,
            awaited_session=awaited_session,
        )

    async def _list(
        self, request: pb.ListSchedulesRequest, context: RequestContext
    ) -> pb.ListSchedulesResponse:
        _qualify_topic(request, context)
        visible = [
            schedule
            for schedule in await self._service.unfinished(Deadline.of(context))
            if _is_selected(schedule, request) and rights.may_see(schedule, context)
        ]
        chosen, token = page(
            sorted(visible, key=_sort_key),
            _sort_key,
            size=request.page_size,
            token=request.page_token,
        )
        response = pb.ListSchedulesResponse(next_page_token=token)
        size = 0
        catalog = self._admission.catalog
        for schedule in chosen:
            info = _info(schedule)
            if request.with_records and await rights.may_read_record(catalog, schedule, context):
                info.record.SetInParent()
                info.record.MergeFromString(schedule.stored.record)
                size += info.record_bytes
            response.schedules.append(info)
            if size >= _PAGE_RECORD_BYTES and schedule is not chosen[-1]:
                response.next_page_token = token_of(_sort_key(schedule))
                break
        return response

    async def _cancel(
        self, request: pb.CancelScheduleRequest, context: RequestContext
    ) -> pb.CancelScheduleResponse:
        key = schedule_key(context.resolve_namespace(request.namespace), request.schedule_id)
        check = partial(rights.check_cancellation, context)
        existed = await self._service.cancel(key, Deadline.of(context), check)
        return pb.CancelScheduleResponse(existed=existed)


def _qualify(request: pb.CreateScheduleRequest, context: RequestContext) -> None:
    if not request.topic and not request.queue:
        raise bad_request("topic", "or queue is required")
    _qualify_topic(request, context)


def _qualify_topic(
    request: pb.CreateScheduleRequest | pb.ListSchedulesRequest, context: RequestContext
) -> None:
    """Fills in the namespace, and makes the topic's name a full one."""
    request.namespace = context.resolve_namespace_with_topic(
        request.namespace, request.topic, "topic"
    )
    if request.topic and "/" not in request.topic:
        request.topic = f"{request.namespace}/{request.topic}"


def _is_selected(schedule: Schedule, request: pb.ListSchedulesRequest) -> bool:
    return (
        (request.all_namespaces or namespace_of(schedule.topic) == request.namespace)
        and schedule.stored.schedule_id.startswith(request.prefix)
        and request.topic in ("", schedule.topic)
        and request.queue in ("", schedule.stored.queue)
        and (schedule.blocked_at_ms > 0 or not request.only_blocked)
    )


def _sort_key(schedule: Schedule) -> str:
    return f"{namespace_of(schedule.row.name)}\0{schedule.stored.schedule_id}"


def _info(schedule: Schedule) -> pb.ScheduleInfo:
    stored = schedule.stored
    progress = schedule.stored.progress
    return pb.ScheduleInfo(
        namespace=namespace_of(schedule.row.name),
        schedule_id=stored.schedule_id,
        topic=schedule.topic,
        queue=stored.queue,
        timing=stored.timing,
        record_bytes=len(stored.record),
        principal=schedule.creator,
        created_at_ms=schedule.row.created_at_ms,
        next_at_ms=schedule.next_at_ms,
        last_at_ms=progress.last_at_ms,
        published_count=progress.published_count,
        skipped_count=progress.skipped_count,
        blocked=progress.blocked if progress.HasField("blocked") else None,
        blocked_at_ms=progress.blocked_at_ms,
    )
