"""Reports the settings that a client has given and that have no effect in this broker.

The broker accepts what the original broker of a protocol accepts. An event then tells the operator
which setting of which resource is not honoured.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from cachetools import FIFOCache

from node.api.context import RequestContext
from node.api.events.changes import caller_of
from node.api.events.requests import find_target, part_of_topic
from node.log.events.service import EventLog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.events.model import IGNORED_SETTING, EventResource, Scope, StoredEvent
from node.store.metadata.events.names import group_resource, queue_resource

_REMEMBERED_MAX = 20_000
_SETTING_CHARACTERS_MAX = 200


class IgnoredSettings:
    """Writes one event for each resource and setting, however often clients repeat the setting.

    An adapter reports only after the request has succeeded, since these calls check no rights.
    It passes the names of the settings as the client knows them, without values that can vary.
    """

    def __init__(self, access: CatalogAccess, log: EventLog) -> None:
        self._access = access
        self._log = log
        # This covers the time until an event is written, and that after a full log has evicted it.
        self._reported = FIFOCache[tuple[EventResource, str, str], None](_REMEMBERED_MAX)

    def of_queue(self, name: str, settings: Iterable[str], context: RequestContext) -> None:
        """Reports settings of a named queue, or of one of its consumers or messages."""
        self._report(queue_resource(context.queue_key(name, "")), settings, context)

    def of_topic(self, name: str, settings: Iterable[str], context: RequestContext) -> None:
        """Reports settings of a topic, given by its native name."""
        self._report(part_of_topic(context.qualify(name), ""), settings, context)

    def of_exchange(self, name: str, settings: Iterable[str], context: RequestContext) -> None:
        namespace = context.resolve_namespace("")
        self._report(EventResource(Scope.EXCHANGE, namespace, name), settings, context)

    def of_group(self, name: str, settings: Iterable[str], context: RequestContext) -> None:
        """Reports configs of a Kafka group."""
        self._report(group_resource(name), settings, context)

    def of_policy(
        self, namespace: str, name: str, settings: Iterable[str], context: RequestContext
    ) -> None:
        self._report(EventResource(Scope.POLICY, namespace, name), settings, context)

    def _report(
        self, resource: EventResource, settings: Iterable[str], context: RequestContext
    ) -> None:
        catalog = self._access.catalog
        for setting in settings:
            detail = f"{setting[:_SETTING_CHARACTERS_MAX]} has no effect"
            if (target := find_target(catalog, resource)) is None:
                event = StoredEvent(IGNORED_SETTING, resource, detail=detail)
            else:
                event = target.event(IGNORED_SETTING, detail)
            if self._remember(event) and not catalog.event_log.has_equal_event(event):
                self._log.add(replace(event, caller=caller_of(context)))

    def _remember(self, event: StoredEvent) -> bool:
        """Returns whether the event is new to this node."""
        key = event.resource, event.resource_id, event.detail
        if key in self._reported:
            return False
        self._reported[key] = None
        return True
