"""Examines how a change affects the routes of dead letters and of unroutable messages.

A dead letter can wait at its source queue, for example while its destination is full. A change of
its route can then discard it, although no limit of the source queue changes.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple
from zlib import crc32

from node.delivery.dead_letters.targets import TargetFinder, address_of, subscription_id_of
from node.messaging.policies.advice import subscriptions_at
from node.messaging.policies.report import ImpactReport
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, Topic, namespace_of
from node.store.metadata.topics.names import full_name
from node.store.metadata.topics.subscription_settings import QueueSettings

_OWED = (
    "waiting dead letters have yet to reach a queue that leaves their route. If it is unbound, it"
    " gets no copy. After a deletion, the letters wait until it or a new queue is bound,"
    " or until `quorumq queue purge SOURCE --dead-letters` discards them"
)


class Route(NamedTuple):
    """Names where a queue sends its dead letters, or an exchange its unroutable messages."""

    exchange: str | None = None
    key: str | None = None
    topic: str = ""


def dead_letter_route(settings: QueueSettings) -> Route:
    rules = settings.rules
    if rules is None or rules.dead_letter_exchange is None:
        return Route(topic=settings.dead_letter_topic)
    return Route(rules.dead_letter_exchange, rules.dead_letter_routing_key)


class RouteChanges:
    """Compares routes in the old and the new catalog, and writes its findings to a report."""

    def __init__(self, old: TopicCatalog, new: TopicCatalog, report: ImpactReport) -> None:
        self._old = old
        self._new = new
        self._report = report
        self._destinations = cache(_destinations)  # Many queues have the same route.

    def note_new_route(self, key: str, namespace: str, route: Route) -> None:
        """Reports a digest of where the route of a queue or an exchange will lead."""
        self._report.routes[key], _ = self._destinations(self._new, namespace, route)

    def affects_waiting_letters(
        self, namespace: str, old: QueueSettings, new: QueueSettings
    ) -> bool:
        """Returns whether the change can decide the fate of a queue's waiting dead letters."""
        route = dead_letter_route(old)
        if route != dead_letter_route(new):
            return True  # Even a queue without a target has letters, which its first one receives.
        if route.topic:
            name = full_name(route.topic)
            return not self._old.topic_by_name(name) and bool(self._new.topic_by_name(name))
        if old.drops_dead_letters or route.exchange is None:
            return False
        if new.drops_dead_letters:
            return True
        old_destinations = self._destinations(self._old, namespace, route)
        return old_destinations != self._destinations(self._new, namespace, route)

    def check_owed_queues(self, topic: Topic, row: Subscription, queues: set[str]) -> None:
        """Warns if the change cuts off one of the queues that the letters of `row` wait for."""
        if not queues:
            return
        namespace = namespace_of(topic.name)
        exchange, key, _ = dead_letter_route(settings_with_policies(self._new, row))
        if exchange is None:
            return  # The letters keep their former route.
        behind = set(TargetFinder(self._new).queues_behind(namespace, exchange, key))
        for queue in queues:
            is_routed = not (exchange or key) or address_of(self._new, namespace, queue) in behind
            if not (is_routed and subscription_id_of(self._new, namespace, queue)):
                self._report.warn(_OWED)


def _destinations(catalog: TopicCatalog, namespace: str, route: Route) -> tuple[int, list[object]]:
    """Returns a digest of a route and the queues behind it, and the limits of those queues."""
    queues = []
    if route.exchange is not None:
        behind = TargetFinder(catalog).queues_behind(namespace, route.exchange, route.key)
        queues = sorted(queue for queue in behind if catalog.topic_by_name(queue.topic))
    rows = subscriptions_at(catalog, queues)
    digest = crc32(repr((route, queues)).encode())
    return digest, [settings_with_policies(catalog, row).rules for row in rows]
