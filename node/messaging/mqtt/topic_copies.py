"""Finds the copies of a published message for ordinary topics: its mapped and its retained ones.

A *mapping* stores the MQTT messages that match a filter in a topic, or passes them to an exchange.

A message that one of these topics must refuse gets no copy anywhere. MQTT 3.1.1 cannot report that,
so its client is then told that the message has arrived. Such a loss needs a limit that somebody has
chosen, and a topic's default limit is therefore raised when a message exceeds it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import Deadline
from node.base.work.budget import NotQuick
from node.log.topics import AdminTopics
from node.messaging.mqtt.message import MqttMessage, record_of
from node.messaging.mqtt.retained.service import RetainedMessages, topic_route
from node.messaging.queues.replicated.views import BrokerCall
from node.messaging.routing.copy_checks import find_refusal_among
from node.messaging.routing.router import Headers, LazyRecord, Route
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.submission import RoutedMessage
from node.store.metadata.objects.mqtt_mappings import MappingDirectory, TargetMappings, translated
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import has_default_sizes, own_config, settings_of
from node.v1.mqtt_topics_pb2 import MappedFilter
from quorumq.partitioner import kafka_partition_of
from quorumq.v1.admin_pb2 import AlterTopicRequest, TopicConfig
from quorumq.v1.records_pb2 import Record

logger = logging.getLogger(__name__)

_CLIENT_ID_HEADER = "mqtt-client-id"
_USER_HEADER = "mqtt-user"
_ROUTES_MAX = 2_000


class TopicCopies:
    """Builds these copies for `MqttPublisher`, which keeps the catalog current and stores them.

    A `dedup_id` makes a repeat harmless. Messages that leave through a mapping get no such copies.
    The `author` is the publisher's user, and empty without authentication.
    """

    def __init__(
        self, routing: RoutingCore, retained: RetainedMessages, topics: AdminTopics
    ) -> None:
        self._routing = routing
        self._topics = topics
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
        if self._routing.work.quickly(find_refusal_among(self._catalog, copies)):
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
        await self._require_acceptance(copies)
        return copies

    async def _require_acceptance(self, copies: Sequence[RoutedMessage]) -> None:
        """Raises RequestRefused if the settings of a topic rule its copy out."""
        while found := await self._routing.work.run(find_refusal_among(self._catalog, copies)):
            _, topic, refusal = found
            is_too_large = refusal.reason in ("RECORD_TOO_LARGE", "BATCH_TOO_LARGE")
            if not (is_too_large and has_default_sizes(own_config(topic.settings))):
                self._routing.copies.statistics.refused.add(topic.topic_id, topic.name, refusal)
                raise refusal
            await self._raise_limit(topic)

    async def _raise_limit(self, topic: Topic) -> None:
        config = TopicConfig(record_bytes_max=BYTES_LIMIT)
        request = AlterTopicRequest(name=topic.name, topic_id=topic.topic_id, config=config)
        await self._topics.alter_topic(request, BrokerCall())
        text = "topic %s: raised the default record_bytes_max to %d for a mapped MQTT message"
        logger.warning(text, topic.name, BYTES_LIMIT)
        await self._routing.barrier.spread()  # The topic's leaders check the limit too.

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
