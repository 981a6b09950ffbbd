"""Stores and reads retained messages through any node.

A namespace's retained messages are the records of one compacted topic, keyed by MQTT topic. To
retain a message, its publisher stores one more *copy*, which this service builds. Reads go to the
topic's leader, which keeps an index of limited size (leader.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.records.batches import batch_of
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.rpc.produce_request import ReceivedProduce
from node.base.work.steps import Steps
from node.log.produce.service import ProduceService
from node.messaging.mqtt.message import MqttMessage, message_of, record_of
from node.messaging.mqtt.retained.index import ENTRY_BYTES
from node.messaging.mqtt.retained.leader import INDEX_BYTES_MAX, RetainedLeader
from node.messaging.routing.router import Route, RoutedQueue
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.submission import RoutedMessage
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.coordinator_placement import TopicPlanner
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, ExchangeKind, StoredExchange
from node.store.metadata.topics.commands import TopicCreated
from node.store.metadata.topics.model import RETAINED_TOPIC, Topic, namespace_of
from node.v1.mqtt_topics_pb2 import ReadRetainedRequest, RetainedPage
from node.v1.wire_pb2 import ProduceRequest
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED, TopicConfig
from quorumq.v1.records_pb2 import Record

PAGE_MESSAGES = 200

PAGE_S = 60.0  # the timeout of a page; a new leader first has to build its index
# A node asks whether the index is full whenever it may have added this many bytes to it.
_UNCHECKED_BYTES_MAX = 1 << 20
_CONFIG = TopicConfig(compaction=True, record_bytes_max=BYTES_LIMIT, placement=PLACEMENT_DEDICATED)


class RetainedMessagePage(NamedTuple):
    messages: list[MqttMessage]  # by topic
    next_after: str  # It is empty on the last page. Any page may lack messages.
    total_count: int  # in the namespace, with some that have expired


@dataclass(slots=True)
class _Destination:
    """A namespace's topic of retained messages, once every node with subscribers knows of it."""

    topic: Topic
    route: Route
    # What this node may have added to the leader's index since it asked whether that is full.
    unchecked_bytes: int = _UNCHECKED_BYTES_MAX  # The first message causes a check.
    is_full: bool = False  # the answer to the latest check


def topic_route(topic: Topic, partition: int | None = None) -> Route:
    """Returns the route of a copy for one topic."""
    exchange = StoredExchange(
        namespace=namespace_of(topic.name), name=DEFAULT_EXCHANGE, kind=ExchangeKind.DIRECT
    )
    return Route(
        exchange,
        [RoutedQueue(topic.name, topic.name, topic_id=topic.topic_id, partition=partition)],
    )


@dataclass(eq=False, repr=False)
class RetainedMessages:
    """Exists on every node. It checks no rights, and its methods raise RequestRefused."""

    router: PartitionRouter
    access: CatalogAccess
    routing: RoutingCore
    producing: ProduceService
    plan_topic: TopicPlanner
    now_ms: Callable[[], int]
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        self._leader = RetainedLeader(self.router, self.now_ms)
        self.close = self._leader.close
        self._destinations: dict[str, _Destination] = {}  # by namespace
        self._preparing = WeakValueDictionary[str, asyncio.Lock]()
        self._checks = KeyedTasks(self.tasks, "retained messages")

    def quick_copy(
        self, namespace: str, message: MqttMessage, dedup_id: str = ""
    ) -> RoutedMessage | None:
        """Returns the copy that retains the message, or None if the caller has to await `copy`."""
        destination = self._destination(namespace)
        if destination is None or (destination.is_full and message.payload):
            return None
        return self._build_copy(destination, message, dedup_id)

    async def copy(
        self, namespace: str, message: MqttMessage, deadline: Deadline, dedup_id: str = ""
    ) -> RoutedMessage:
        """Returns the copy that retains the message, and creates the namespace's topic if
        necessary. A message without a payload is a deletion."""
        if (destination := self._destination(namespace)) is None:
            async with self._preparing.setdefault(namespace, asyncio.Lock()):
                destination = self._destination(namespace) or await self._prepare(
                    namespace, deadline
                )
        if destination.is_full and message.payload:
            page = await self._check_fullness(destination, message.topic, deadline)
            if page.is_full and not page.records:  # Replacing a message needs no room.
                text = f"namespace {namespace} has no room for more retained messages"
                raise RequestRefused("QUOTA", text, limit=("retained_index_bytes", INDEX_BYTES_MAX))
        return self._build_copy(destination, message, dedup_id)

    async def count(
        self, namespace: str, topic_filter: str, end_offset: int, deadline: Deadline
    ) -> int | None:
        """Counts the matches below an offset. Returns None if half of the time is not enough."""
        patience = deadline.half()
        matches = 0
        after = ""
        while patience.left_s():
            page = await self.page(
                namespace,
                topic_filter,
                deadline,
                after=after,
                count_max=PAGE_SIZE_MAX,
                end_offset=end_offset,
            )
            matches += len(page.messages)
            if not (after := page.next_after):
                return matches
        return None

    async def delete(self, namespace: str, names: list[str], deadline: Deadline) -> None:
        """Deletes retained messages without notifying subscribers.

        The tombstones are a batch of their own, which a full disk accepts. As copies, they would
        wait behind the messages that it refuses.
        """
        topic = self._catalog.topic_by_name(f"{namespace}/{RETAINED_TOPIC}")
        if topic is None or not names:
            return
        request = ProduceRequest(topic=topic.name, topic_id=topic.topic_id, partition=0)
        batch = batch_of([Record(key=name.encode()).SerializeToString() for name in names])
        with ignoring("TOPIC_NOT_FOUND", "TOPIC_REPLACED"):
            await self.producing.produce(ReceivedProduce(request, batch), deadline)

    async def page(
        self,
        namespace: str,
        topic_filter: str,
        deadline: Deadline,
        *,
        after: str = "",
        count_max: int = PAGE_MESSAGES,
        names: Sequence[str] = (),
        end_offset: int | None = None,
    ) -> RetainedMessagePage:
        """Returns up to about 1 MiB of matching messages, and sees all that were stored earlier.

        Up to PAGE_MESSAGES sorted `names` can take the place of the filter, which is then empty.
        `end_offset` leaves out the messages that were stored at or after it.
        """
        name = f"{namespace}/{RETAINED_TOPIC}"
        if self._catalog.topic_by_name(name) is None:
            await self.routing.barrier.catch_up(deadline)
        if (topic := self._catalog.topic_by_name(name)) is not None:
            request = ReadRetainedRequest(
                topic_filter=topic_filter,
                after=after,
                count_max=count_max,
                names=names,
                end_offset=end_offset,
            )
            with ignoring("TOPIC_NOT_FOUND"):
                page = await self._read(topic, request, deadline)
                messages = await self.routing.work.run(_messages(page))
                return RetainedMessagePage(messages, page.next_after, page.message_count)
        return RetainedMessagePage([], "", 0)

    def _destination(self, namespace: str) -> _Destination | None:
        """Returns the cached destination, unless its topic has been deleted."""
        cached = self._destinations.get(namespace)
        is_current = cached is not None and self._catalog.topic(cached.topic.number) is not None
        return cached if is_current else None

    async def _prepare(self, namespace: str, deadline: Deadline) -> _Destination:
        """Creates the namespace's topic if necessary, and caches it once all nodes know it."""
        name = f"{namespace}/{RETAINED_TOPIC}"
        if self._catalog.topic_by_name(name) is None:
            with ignoring("ALREADY_EXISTS"):
                plan = partial(self.plan_topic, name, _CONFIG)
                await self.access.command(plan, TopicCreated, deadline)
        topic = await self.router.topic(name, None, deadline)
        if topic.partitions > 1:
            text = f"topic {name} cannot hold retained messages, because it has several partitions"
            raise RequestRefused("OPERATION_CONFLICT", text)
        await self.routing.barrier.spread()  # A node without the topic would report no messages.
        destination = self._destinations[namespace] = _Destination(topic, topic_route(topic))
        return destination

    def _build_copy(
        self, destination: _Destination, message: MqttMessage, dedup_id: str
    ) -> RoutedMessage:
        record = record_of(message) if message.payload else Record(key=message.topic.encode())
        record.dedup_id = dedup_id
        destination.unchecked_bytes += len(record.key) + ENTRY_BYTES
        if destination.unchecked_bytes > _UNCHECKED_BYTES_MAX:
            destination.unchecked_bytes = 0
            self._checks.start(destination.topic.number, self._check_in_background, destination)
        return RoutedMessage(destination.route, record.SerializeToString(), bool(dedup_id))

    async def _check_in_background(self, destination: _Destination) -> None:
        with suppress(RequestRefused):
            # Any name will do, since only `is_full` of the answer is used.
            await self._check_fullness(destination, RETAINED_TOPIC, Deadline(HOLD_S))

    async def _check_fullness(
        self, destination: _Destination, name: str, deadline: Deadline
    ) -> RetainedPage:
        """Reads the retained message of one name, which also tells whether the index is full."""
        request = ReadRetainedRequest(topic_filter=name, count_max=1)
        page = await self._read(destination.topic, request, deadline)
        destination.is_full = page.is_full
        return page

    async def _read(
        self, topic: Topic, request: ReadRetainedRequest, deadline: Deadline
    ) -> RetainedPage:
        return await self.router.ask(topic.group_ids[0], self._leader.read, request, deadline)


def _messages(page: RetainedPage) -> Steps[list[MqttMessage]]:
    messages = []
    for message in map(_message, page.records, page.expires_at_ms):
        messages.append(message)
        yield
    return messages


def _message(data: bytes, expires_at_ms: int) -> MqttMessage:
    record = Record.FromString(data)
    return message_of(record)._replace(
        topic=record.key.decode(), retain=True, expires_at_ms=expires_at_ms, subscription_ids=()
    )
