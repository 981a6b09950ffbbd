"""Finds the copies of a published message for ordinary topics: its mapped and its retained ones.

A *mapping* stores the MQTT messages that match a filter in a topic, or passes them to an exchange.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.base.rpc.call import Deadline
from node.base.work.budget import NotQuick
from node.messaging.mqtt.message import MqttMessage, record_of
from node.messaging.mqtt.retained.service import RetainedMessages, topic_route
from node.messaging.routing.copy_checks import find_refusal_among
from node.messaging.routing.router import Headers, LazyRecord, Route
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.submission import RoutedMessage
from node.store.metadata.objects.mqtt_mappings import MappingDirectory, TargetMappings, translated
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.mqtt_topics_pb2 import MappedFilter
from quorumq.partitioner import kafka_partition_of
from quorumq.v1.records_pb2 import Record

_CLIENT_ID_HEADER = "mqtt-client-id"
_USER_HEADER = "mqtt-user"
_ROUTES_MAX = 2_000


class TopicCopies:
    """Builds these copies for `MqttPublisher`, which keeps the catalog current and stores them.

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
        """Returns whether the message is retained or mapped, which is possible at any QoS."""
        trie = self._directory.inbound(namespace)
        return message.retain or (trie is not None and bool(trie.match(message.topic)))

    def quickly(
        self, namespace: str, message: MqttMessage, author: str, dedup_id: str = ""
    ) -> list[RoutedMessage]:
        """Returns the copies without waiting. Raises NotQuick if the caller must use `resolve`."""
        copies: list[RoutedMessage] = []
        for target, mapped, record in self._mapped(namespace, message, author, dedup_id):
            if target.exchange:
                keys = (record.subject,)
                route_to = self._routing.mqtt_router.route
                route = route_to(
                    namespace, target.exchange, keys, *_lazy_headers_and_record(record)
                )
                copies += _to_exchange(route, record)
            else:
                copies += self._to_topic(target, mapped, record)
        if message.retain:
            if (copy := self._retained.quick_copy(namespace, message, dedup_id)) is None:
                raise NotQuick
            copies.append(copy)
        if message.qos and self._routing.work.quickly(find_refusal_among(self._catalog, copies)):
            raise NotQuick
        return copies

    async def resolve(
        self,
        namespace: str,
        message: MqttMessage,
        author: str,
        deadline: Deadline,
        dedup_id: str = "",
    ) -> list[RoutedMessage]:
        """Returns the copies, waiting where necessary. Raises RequestRefused."""
        copies: list[RoutedMessage] = []
        if message.retain:
            copies.append(await self._retained.copy(namespace, message, deadline, dedup_id))
        for target, mapped, record in self._mapped(namespace, message, author, dedup_id):
            if target.exchange:
                headers, lazy = _lazy_headers_and_record(record)
                route = await self._routing.mqtt_router.resolve(
                    namespace, target.exchange, (record.subject,), headers, record=lazy
                )
                copies += _to_exchange(route, record)
            else:
                copies += self._to_topic(target, mapped, record)
        # The sender of a refused message may repeat it, so no session or topic may get a copy.
        checking = find_refusal_among(self._catalog, copies)
        if message.qos and (found := await self._routing.work.run(checking)):
            _, topic, refusal = found
            self._routing.copies.statistics.refused.add(topic.topic_id, topic.name, refusal)
            raise refusal
        return copies

    def _mapped(
        self, namespace: str, message: MqttMessage, author: str, dedup_id: str
    ) -> list[tuple[TargetMappings, MappedFilter, Record]]:
        """Returns one record for each target, built by the oldest of its matching filters."""
        if (trie := self._directory.inbound(namespace)) is None:
            return []
        first_matches: dict[TargetMappings, int] = {}
        for target, index in trie.match(message.topic):
            first_matches[target] = min(index, first_matches.get(target, index))
        mapped = []
        for target, index in first_matches.items():
            record = record_of(_with_publisher(message, author))
            record.subject = translated(message.topic, target.filters[index])
            record.dedup_id = dedup_id
            mapped.append((target, target.filters[index], record))
        return mapped

    def _to_topic(
        self, target: TargetMappings, mapped: MappedFilter, record: Record
    ) -> Sequence[RoutedMessage]:
        if (topic := self._catalog.topic_by_id(target.row.topic_id)) is None:
            return ()
        partition = None
        if mapped.has_kafka_hash and not settings_of(topic).key_hash:
            partition = kafka_partition_of(record.key, topic.partitions)
        if (route := self._routes.get((topic.topic_id, partition))) is None:
            if len(self._routes) >= _ROUTES_MAX:
                self._routes.clear()
            route = self._routes[topic.topic_id, partition] = topic_route(topic, partition)
        if record.dedup_id and not settings_of(topic).machine.dedup_window_count:
            record.dedup_id = ""  # The topic would refuse it.
        return (RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)),)


def _with_publisher(message: MqttMessage, author: str) -> MqttMessage:
    """Adds the client id and the user as properties. The client's own properties of these names
    are dropped, in any letter case, so that it cannot forge them."""
    stated = {_CLIENT_ID_HEADER: message.origin, _USER_HEADER: author}
    properties = [pair for pair in message.user_properties if pair[0].casefold() not in stated]
    properties += [(name, value) for name, value in stated.items() if value]
    return message._replace(user_properties=tuple(properties))


def _to_exchange(route: Route | None, record: Record) -> Sequence[RoutedMessage]:
    """Returns the copy even if it is unroutable. The publisher counts that once, whereas routing
    may be repeated."""
    if route is None:
        return ()
    return (RoutedMessage(route, record.SerializeToString(), bool(record.dedup_id)),)


def _lazy_headers_and_record(record: Record) -> tuple[Headers, LazyRecord]:
    return lambda: record.headers, lambda: record
