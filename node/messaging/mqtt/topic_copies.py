"""Finds the copies of a published message for ordinary topics: its mapped and its retained ones.

A *mapping* stores the MQTT messages that match a filter in a topic, or passes them to an exchange.
"""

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
from node.v1.mqtt_topics_pb2 import MappedFilter
from quorumq.partitioner import kafka_partition_of
from quorumq.v1.records_pb2 import Record

_CLIENT_ID_HEADER = "mqtt-client-id"
_USER_HEADER = "mqtt-user"
_ROUTES_MAX = 2_000


class TopicCopies:
    """Serves the publish path, which holds the routing lease and stores the copies in order.

    A `dedup_id` makes a repeat harmless. Messages that leave through a mapping get no such copies.
    The `author` is the publisher's user, and empty without authentication.
    """

    def __init__(self, routing: RoutingCore, retained: RetainedMessages) -> None:
        self._routing = routing
        self._catalog = routing.catalog
        self._directory = MappingDirectory(routing.catalog)
        self._retained = retained
        self._routes: dict[tuple[str, int | None], Route] = {}  # by topic id and partition

    def are_needed(self, namespace: str, message: MqttMessage) -> bool:
        """Returns whether the message has any, as it may at every QoS."""
        trie = self._directory.inbound(namespace)
        return message.retain or (trie is not None and bool(trie.match(message.topic)))

    def quickly(
        self, namespace: str, message: MqttMessage, author: str, dedup_id: str = ""
    ) -> list[RoutedMessage]:
        """Raises NotQuick if the caller has to use `resolve`."""
        copies: list[RoutedMessage] = []
        for target, mapped, record in self._mapped(namespace, message, author, dedup_id):
            if target.exchange:
                keys = (record.subject,)
                route_to = self._routing.mqtt_router.route
                route = route_to(namespace, target.exchange, keys, *_parts(record))
                copies += _through(route, record)
            else:
                copies += self._to_topic(target, mapped, record)
        if message.retain:
            if (copy := self._retained.quick_copy(namespace, message, dedup_id)) is None:
                raise NotQuick
            copies.append(copy)
        return copies

    async def resolve(
        self,
        namespace: str,
        message: MqttMessage,
        author: str,
        deadline: Deadline,
        dedup_id: str = "",
    ) -> list[RoutedMessage]:
        """Raises RequestRefused."""
        copies: list[RoutedMessage] = []
        if message.retain:
            copies.append(await self._retained.copy(namespace, message, deadline, dedup_id))
        for target, mapped, record in self._mapped(namespace, message, author, dedup_id):
            if target.exchange:
                headers, lazy = _parts(record)
                route = await self._routing.mqtt_router.resolve(
                    namespace, target.exchange, (record.subject,), headers, record=lazy
                )
                copies += _through(route, record)
            else:
                copies += self._to_topic(target, mapped, record)
        return copies

    def _mapped(
        self, namespace: str, message: MqttMessage, author: str, dedup_id: str
    ) -> list[tuple[TargetMappings, MappedFilter, Record]]:
        """Returns one record for each target, as the oldest of its matching filters makes it."""
        if (trie := self._directory.inbound(namespace)) is None:
            return []
        places: dict[TargetMappings, int] = {}
        for target, place in trie.match(message.topic):
            places[target] = min(place, places.get(target, place))
        mapped = []
        for target, place in places.items():
            record = record_of(_with_publisher(message, author))
            record.subject = translated(message.topic, target.filters[place])
            record.dedup_id = dedup_id
            mapped.append((target, target.filters[place], record))
        return mapped

    def _to_topic(
        self, target: TargetMappings, mapped: MappedFilter, record: Record
    ) -> Sequence[RoutedMessage]:
        if (topic := self._catalog.topic_by_id(target.row.topic_id)) is None:
            return ()
        partition = None
        if mapped.has_kafka_hash:
            partition = kafka_partition_of(record.key, topic.partitions)
        if (route := self._routes.get((topic.topic_id, partition))) is None:
            if len(self._routes) >= _ROUTES_MAX:
                self._routes.clear()
            route = self._routes[topic.topic_id, partition] = topic_route(topic, partition)
        if record.dedup_id and not settings_of(topic).machine.dedup_window_count:
            record.dedup_id = ""  # The topic would refuse it.
        return (RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)),)


def _with_publisher(message: MqttMessage, author: str) -> MqttMessage:
    """Drops the client's own properties of these names, in upper or lower case."""
    stated = {_CLIENT_ID_HEADER: message.origin, _USER_HEADER: author}
    properties = [pair for pair in message.user_properties if pair[0].casefold() not in stated]
    properties += [(name, value) for name, value in stated.items() if value]
    return message._replace(user_properties=tuple(properties))


def _through(route: Route | None, record: Record) -> Sequence[RoutedMessage]:
    """Keeps an unroutable copy for the publisher to count, since routing may be repeated."""
    if route is None:
        return ()
    return (RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)),)


def _parts(record: Record) -> tuple[Headers, LazyRecord]:
    return lambda: record.headers, lambda: record
