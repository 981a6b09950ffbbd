"""Decides who may remove entries with Redis commands, which takes them from every reader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

from node.api.access.admission import Admission
from node.api.access.ticket import Ticket
from node.api.auth.permissions import Action, Permission
from node.api.consent.effects import Effect
from node.api.context import RequestContext
from node.api.events.changes import caller_of
from node.api.redis_streams.keys import key_of_stream
from node.partition.redis_streams.ids import DeleteOutcome
from node.store.metadata.events.model import StoredEvent
from node.store.metadata.events.names import topic_resource
from node.store.metadata.partition_router import full_name
from node.store.metadata.topics.model import Topic
from quorumq.v1.admin_pb2 import DeleteRecordsRequest


async def authorize_removal(
    admission: Admission, ticket: Ticket, name: str, found: Topic | None = None
) -> None:
    """Checks the right to remove entries, which depends on whether Redis clients created the topic.

    Only the check with the `found` topic is final. An earlier one by name alone keeps a caller
    without rights from probing which topics exist.
    """
    if ticket.context.authorizer is not None:
        name = full_name(ticket.context.qualify(name))

        def rule(_request: object, _context: object) -> list[Permission]:
            known = admission.catalog.topic_by_name(name) if ticket.context.may_list(name) else None
            return _rights(name, found or known)

        await admission.authorize(ticket, None, rule)


async def remove[T](
    admission: Admission,
    ticket: Ticket,
    topic: Topic,
    effect: Effect,
    run: Callable[[], Awaitable[T]],
) -> T:
    """Authorizes and runs a removal. It is audited, unless Redis clients created the topic."""
    if key_of_stream(topic) is not None:
        await authorize_removal(admission, ticket, topic.name, topic)
        await admission.gate.require_unprotected(effect, ticket.context)
        return await run()
    return await admission.run_change(
        "DeleteRecords",
        ticket.context,
        audited=DeleteRecordsRequest(topic=topic.name, topic_id=topic.topic_id),
        needs=lambda: _rights(topic.name, topic),
        run=run,
        effect=effect,
    )


def report_removal(
    admission: Admission, context: RequestContext, event: StoredEvent, removed: int
) -> None:
    """Adds a routine removal to the event log, without making the client wait for that."""
    if removed:
        event = replace(event, caller=caller_of(context), messages=removed, is_continuous=True)
        admission.changes.log.add(event)


def report_deletions(
    admission: Admission, context: RequestContext, topic: Topic, outcomes: Iterable[int]
) -> None:
    event = StoredEvent("DeleteEntries", topic_resource(topic.name))
    report_removal(admission, context, event, list(outcomes).count(DeleteOutcome.DELETED))


def report_trim(admission: Admission, context: RequestContext, topic: Topic, removed: int) -> None:
    event = StoredEvent("TrimEntries", topic_resource(topic.name))
    report_removal(admission, context, event, removed)


def _rights(name: str, topic: Topic | None) -> list[Permission]:
    """Redis applications trim their own streams routinely, so they need not be able to delete
    them. A missing topic counts as such a stream, which XADD is about to create."""
    if topic is None or key_of_stream(topic) is not None:
        effects = (Permission(Action.DELETE, name),)
        return [Permission(Action.PRODUCE, name, effects=effects), Permission(Action.CONSUME, name)]
    return [Permission(Action.DELETE, name)]
