"""Decides who may see and cancel a schedule, and whether its creator may still publish."""

from __future__ import annotations

import asyncio

from node.api.access.admission import Admission
from node.api.access.authors import author_context
from node.api.access.rules import denied
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.delivery.queue.coverage import is_excluded
from node.messaging.schedules.directory import Schedule
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.records_pb2 import Record


def sending_right(topic: str, alias: str = "") -> Permission:
    return Permission(Action.PRODUCE, topic, is_for_sending=True, alias=alias)


def may_see(schedule: Schedule, context: RequestContext) -> bool:
    is_own = schedule.creator == context.principal.name
    return is_own or context.may_list(schedule.topic, schedule.subscription or None)


async def may_read_record(
    catalog: TopicTables, schedule: Schedule, context: RequestContext
) -> bool:
    """A right on the target's subscription suffices if its filters admit the record."""
    is_own = schedule.creator == context.principal.name
    if is_own or context.has(Permission(Action.CONSUME, schedule.topic)):
        return True
    row = catalog.subscription_by_id(schedule.row.subscription_id)
    if row is None or not context.has(Permission(Action.CONSUME, schedule.topic, row.name)):
        return False
    await asyncio.sleep(0)  # A page may have many records to match.
    return not is_excluded(queue_settings(row.settings), Record.FromString(schedule.stored.record))


def check_cancellation(context: RequestContext, schedule: Schedule) -> None:
    """The denial does not reveal the schedule's target."""
    name = context.principal.name
    if schedule.creator != name and not context.has(Permission(Action.ADMIN, schedule.topic)):
        raise denied(f"{name} did not create the schedule, and lacks 'admin' on its target")


def admit_occurrences(
    admission: Admission, usage: NamespaceUsage, schedule: Schedule, size: int
) -> None:
    """Applies the creator's present rights and quotas. A schedule outlives its credentials."""
    usage.check(schedule.topic)
    context = author_context(admission, schedule.stored.creator)
    principal = context.principal
    if not context.has(right := sending_right(schedule.topic)):
        raise denied(f"its creator {principal.name} lacks the right {right}")
    admission.quotas.check(principal, Traffic.PRODUCE)
    admission.quotas.charge(principal, Traffic.PRODUCE, size)
