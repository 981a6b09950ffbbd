"""Shows the event log within a caller's rights, and explains why a resource is missing."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from google.protobuf.message import Message

from node.api.access.exchange_rights import exchange_right
from node.api.auth.permissions import ALL_SUBSCRIPTIONS, Action, Channel, Permission
from node.api.context import RequestContext
from node.api.events.requests import find_target, named_in, part_of_topic
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.paging import after_of, page_size, token_of
from node.base.work.pace import paced
from node.log.events.service import EventLog
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.events.model import (
    NOT_COUNTED,
    UNDELIVERED,
    UNROUTABLE,
    EventResource,
    Scope,
    StoredEvent,
)
from node.store.metadata.events.names import concerns, queue_resource
from node.store.metadata.partition_router import full_name
from node.store.metadata.security.model import MQTT_TOPIC_PREFIX
from node.store.metadata.topics.name_search import NameSearch
from node.store.metadata.topics.names import escape
from quorumq.v1 import events_pb2 as pb
from quorumq.v1.errors_pb2 import Error
from quorumq.v1.routing_pb2 import ExchangeInfo, GetExchangeRequest

_MISSING = ("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND", "EXCHANGE_NOT_FOUND")


class EventReader:
    """Reads this node's catalog, so the log stays readable while the controller has no leader."""

    def __init__(self, access: CatalogAccess, log: EventLog) -> None:
        self._access = access
        self._catalog = access.catalog
        self._log = log

    async def catch_up(self, context: RequestContext) -> None:
        """Waits briefly for the events that any node has yet to write."""
        await self._log.flush_cluster()
        await self._access.fresh(Deadline.of(context))

    async def list_events(
        self, request: pb.ListEventsRequest, context: RequestContext
    ) -> pb.ListEventsResponse:
        """Lists events newest first. The page token is the `_position` of the last one shown."""
        size = page_size(request.page_size)
        below = after_of(request.page_token)
        if below is None:
            await self.catch_up(context)
        elif not below.isdecimal():
            raise bad_request("page_token", "belongs to another listing")
        namespace = context.resolve_namespace(request.namespace)
        only_resource = _wanted(self._catalog, request, namespace)
        events = sorted(self._catalog.events.values(), key=_position)
        if below is not None:
            first_shown = bisect_left(events, int(below), key=_position)
            del events[first_shown:]
        search = NameSearch(request.name_contains)
        response = pb.ListEventsResponse()
        async for event in paced(events[::-1]):
            if only_resource is not None:
                is_within = concerns(event.resource, only_resource)
            else:
                is_within = request.all_namespaces or event.resource.namespace in ("", namespace)
            if is_within and _matches(event, request, search) and _may_see(event, context):
                if len(response.events) == size:
                    response.next_page_token = token_of(str(_position(response.events[-1])))
                    break
                response.events.append(_shown(event, context))
        return response

    def add_unroutable(self, info: ExchangeInfo, context: RequestContext) -> None:
        """Completes the description of an exchange that the caller may see."""
        row = self._catalog.exchange(info.namespace, info.name)
        resource = EventResource(Scope.EXCHANGE, info.namespace, info.name)
        event = self._catalog.event_log.latest_event(UNROUTABLE, resource)
        if event is not None and row is not None and event.resource_id == str(row.number):
            info.unroutable.CopyFrom(_shown(event, context))

    def explain(self, refused: RequestRefused, request: Message, context: RequestContext) -> None:
        """Raises a refusal that also says when and why the resource was deleted, if it was."""
        if refused.reason not in _MISSING or not context.is_call:
            return  # The clients of other brokers expect those brokers' texts.
        event = None
        with suppress(RequestRefused):
            event = self._deletion(request, context)
        if event is None or not _may_see(event, context):
            return
        error = Error()
        error.CopyFrom(refused.error)
        error.message += f"; {_describe_deletion(event)}"
        raise RequestRefused.from_error(error) from None

    def _deletion(self, request: Message, context: RequestContext) -> StoredEvent | None:
        """Returns the event that deleted the resource which the request names, if any."""
        named = named_in(request, context)
        if isinstance(request, GetExchangeRequest):
            namespace = context.resolve_namespace(request.namespace)
            named = EventResource(Scope.EXCHANGE, namespace, request.name)
        elif named is None or find_target(self._catalog, named) is not None:
            return None
        has_topic = self._catalog.topic_by_name(named.topic) is not None
        for event in self._catalog.event_log.deletions_like(named):
            if named.scope is Scope.TOPIC and event.resource.name != named.name:
                continue
            # If the topic exists, a logged deletion is of an earlier topic with the same name.
            is_of_earlier_topic = has_topic and event.resource.scope is Scope.TOPIC
            if concerns(event.resource, named) and not is_of_earlier_topic:
                return event
        return None


def _position(event: StoredEvent | pb.Event) -> int:
    """Returns an event's sort key, which is also its page token. The time comes first, because
    nodes write their events after different delays."""
    return event.at_ms << 64 | event.number


def _wanted(
    catalog: TopicCatalog, request: pb.ListEventsRequest, namespace: str
) -> EventResource | None:
    """Returns the resource to which the request limits the list, if any."""
    if request.subscription and not request.topic:
        raise bad_request("subscription", "needs a topic")
    match request.WhichOneof("resource"):
        case "queue":
            named = queue_resource(f"{namespace}/{escape(request.queue)}")
            target = find_target(catalog, named)
            # Without such a queue, the name may be that of a topic.
            return replace(named, subscription="") if target is None else target.resource()
        case "topic":
            name = request.topic if "/" in request.topic else f"{namespace}/{request.topic}"
            return part_of_topic(full_name(name), request.subscription)
        case "exchange":
            return EventResource(Scope.EXCHANGE, namespace, request.exchange)
    return None


def _matches(event: StoredEvent, request: pb.ListEventsRequest, search: NameSearch) -> bool:
    return (
        event.at_ms >= request.since_ms
        and int(request.scope) in (0, event.resource.scope)
        and request.operation.lower() in ("", event.operation.lower())
        and search.matches(event.resource.namespace, event.resource.name)
        and (not request.only_deletions or event.deleted)
        and (not request.only_losses or _is_loss(event))
    )


def _is_loss(event: StoredEvent) -> bool:
    """Returns whether messages were dropped before a consumer got them. Trimming counts only where
    a subscription had not consumed them, and MQTT messages without subscribers are normal."""
    if event.messages <= 0 or event.operation == "Redrive":
        return False
    if event.operation in ("Retention", "TrimEntries"):
        return bool(event.resource.subscription)
    return not (event.operation == UNROUTABLE and event.resource.scope is Scope.MQTT)


def _may_see(event: StoredEvent, context: RequestContext) -> bool:
    resource = event.resource
    authorizer = context.authorizer
    if authorizer is None:
        return True
    for name in resource.former_names:
        if context.is_denied(Permission(Action.DESCRIBE, name, resource.subscription or None)):
            return False
    match resource.scope:
        case Scope.TOPIC if event.deleted:  # That has ended each of its subscriptions.
            return context.may_list(resource.topic)
        case Scope.QUEUE | Scope.TOPIC | Scope.SUBSCRIPTION:
            right = Permission(Action.DESCRIBE, resource.topic, resource.subscription or None)
        case Scope.EXCHANGE:
            right = exchange_right(Action.DESCRIBE, resource.namespace, resource.name)
        case Scope.POLICY | Scope.MQTT:
            right = Permission(Action.DESCRIBE, f"{resource.namespace}/*")
        case Scope.NAMESPACE:
            right = Permission(Action.DESCRIBE, f"{resource.namespace}/*", ALL_SUBSCRIPTIONS)
        case Scope.GROUP:
            key = resource.subscription
            if authorizer.allows_group(context.principal, Action.DESCRIBE_CONFIGS, key):
                return True
            is_denied = context.is_denied_group(Action.DESCRIBE_CONFIGS, key)
            return not is_denied and context.has(Permission(Action.ADMIN))
        case Scope.CLUSTER:
            right = Permission(Action.ADMIN)
    return context.has(right)


def _may_see_key(event: StoredEvent, key: str, context: RequestContext) -> bool:
    """A routing key is part of a message, so seeing it needs the right to consume the message."""
    resource = event.resource
    if resource.scope is Scope.MQTT:
        channel = Channel(MQTT_TOPIC_PREFIX, resource.namespace, key, False, "")
        return context.has(Permission(Action.CONSUME, channel=channel))
    if not resource.name or event.operation == UNDELIVERED:  # These keys are names of queues.
        return context.has(Permission(Action.DESCRIBE, f"{resource.namespace}/*"))
    return context.has(exchange_right(Action.CONSUME, resource.namespace, resource.name))


def _shown(event: StoredEvent, context: RequestContext) -> pb.Event:
    resource = event.resource
    caller = event.caller
    shows_host = caller.principal == context.principal.name or context.may_list(None)
    return pb.Event(
        number=event.number,
        operation=event.operation,
        at_ms=event.at_ms,
        first_at_ms=event.first_at_ms,
        count=event.count,
        scope=pb.EventScope.Name(resource.scope),
        namespace=resource.namespace,
        name=resource.name,
        topic=resource.topic,
        subscription=resource.subscription,
        principal=caller.principal,
        host=caller.host if shows_host else "",
        protocol=caller.protocol,
        policy=event.policy,
        messages=None if event.messages == NOT_COUNTED else event.messages,
        detail=event.detail,
        deleted=event.deleted,
        recent_keys=[key for key in event.recent_keys if _may_see_key(event, key, context)],
    )


def _describe_deletion(event: StoredEvent) -> str:
    at = datetime.fromtimestamp(event.at_ms / 1000, UTC)
    who = event.caller.principal or "the broker"
    text = f"{who} deleted it at {at:%Y-%m-%d %H:%M:%S} UTC"
    if event.messages != NOT_COUNTED:
        text += f" with {event.messages:,} message{'' if event.messages == 1 else 's'}"
    if event.count > 1:
        text += f" (in {event.count:,} deletions)"
    text += f": {event.detail or event.operation}"
    if event.caller.protocol:
        text += f" over {event.caller.protocol}"
    return f"{text}, under policy {event.policy}" if event.policy else text
