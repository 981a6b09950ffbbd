"""Finds the copies of a published message for ordinary topics: its mapped and its retained ones."""

from __future__ import annotations

from collections.abc import Sequence

from node.base.rpc.call import Deadline
from node.base.work.runners import NotQuick
from node.messaging.mqtt.message import MqttMessage, record_of
from node.messaging.mqtt.retained.service import RetainedMessages, topic_route
from node.messaging.routing.copies import RoutedMessage
from node.messaging.routing.router import Headers, LazyRecord, Route
from node.messaging.routing.service import RoutingCore
from node.store.metadata.objects.mqtt_mappings import MappingDirectory, TargetMappings, translated
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1.records_pb2 import Record

_ROUTES_MAX = 2_000


class TopicCopies:
    """Serves the publish path, which holds the routing lease and stores the copies in order.

    A `dedup_id` makes a repeat harmless. Messages that leave through a mapping get no such copies.
    """

    def __init__(self, routing: RoutingCore, retained: RetainedMessages) -> None:
        self._routing = routing
        self._catalog = routing.catalog
        self._directory = MappingDirectory(routing.catalog)
        self._retained = retained
        self._routes: dict[str, Route] = {}  # by topic id

    def are_needed(self, namespace: str, message: MqttMessage) -> bool:
        """Returns whether the message has any, as it may at every QoS."""
        trie = self._directory.inbound(namespace)
        return message.retain or (trie is not None and bool(trie.match(message.topic)))

    def quickly(
        self, namespace: str, message: MqttMessage, dedup_id: str = ""
    ) -> list[RoutedMessage]:
        """Raises NotQuick if the caller has to use `resolve`."""
        copies: list[RoutedMessage] = []
        for target, record in self._mapped(namespace, message, dedup_id):
            if target.exchange:
                keys, route_to = (record.subject,), self._routing.mqtt_router.route
                route = route_to(namespace, target.exchange, keys, *_parts(record))
                copies += _through(route, record)
            else:
                copies += self._to_topic(target, record)
        if message.retain:
            if (copy := self._retained.quick_copy(namespace, message, dedup_id)) is None:
                raise NotQuick
            copies.append(copy)
        return copies

    async def resolve(
        self, namespace: str, message: MqttMessage, deadline: Deadline, dedup_id: str = ""
    ) -> list[RoutedMessage]:
        """Raises RequestRefused."""
        copies: list[RoutedMessage] = []
        if message.retain:
            copies.append(await self._retained.copy(namespace, message, deadline, dedup_id))
        for target, record in self._mapped(namespace, message, dedup_id):
            if target.exchange:
                headers, lazy = _parts(record)
                route = await self._routing.mqtt_router.resolve(
                    namespace, target.exchange, (record.subject,), headers, record=lazy
                )
                copies += _through(route, record)
            else:
                copies += self._to_topic(target, record)
        return copies

    def _mapped(
        self, namespace: str, message: MqttMessage, dedup_id: str
    ) -> list[tuple[TargetMappings, Record]]:
        """Returns one record for each target, as the oldest of its matching filters makes it."""
        if (trie := self._directory.inbound(namespace)) is None:
            return []
        places: dict[TargetMappings, int] = {}
        for target, place in trie.match(message.topic):
            places[target] = min(place, places.get(target, place))
        mapped = []
        for target, place in places.items():
            record = record_of(message)
            record.subject = translated(message.topic, target.filters[place])
            record.dedup_id = dedup_id
            mapped.append((target, record))
        return mapped

    def _to_topic(self, target: TargetMappings, record: Record) -> Sequence[RoutedMessage]:
        if (topic := self._catalog.topic_by_id(target.row.topic_id)) is None:
            return ()
        if (route := self._routes.get(topic.topic_id)) is None:
            if len(self._routes) >= _ROUTES_MAX:
                self._routes.clear()
            route = self._routes[topic.topic_id] = topic_route(topic)
        if record.dedup_id and not settings_of(topic).machine.dedup_window_count:
            record.dedup_id = ""  # The topic would refuse it.
        return (RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)),)


def _through(route: Route | None, record: Record) -> Sequence[RoutedMessage]:
    if route is None or not route.is_routed:
        return ()
    return (RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)),)


def _parts(record: Record) -> tuple[Headers, LazyRecord]:
    return lambda: record.headers, lambda: record
