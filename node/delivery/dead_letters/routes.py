"""Resolves the destinations of a batch of dead letters that go through an exchange."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.storing import TargetPartition
from node.delivery.dead_letters.targets import address_of, partition_of_key
from node.partition.offset_bits import offsets_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1.records_pb2 import Record

_QUEUE_US = 2  # to examine a destination


class ReceivingQueue(Protocol):
    """Describes a destination of a route. A queue in a node's memory has no `topic_id`."""

    @property
    def name(self) -> str: ...

    @property
    def topic_id(self) -> str: ...

    @property
    def subscription(self) -> str | None: ...

    @property
    def is_delayed(self) -> bool: ...


class LetterCopy(NamedTuple):
    """Holds a record for the queues that take it as a published message, without an origin."""

    data: bytes
    queues: Sequence[ReceivingQueue]
    has_dedup_id: bool


class Exchanges(Protocol):
    """Describes the part of routing that dead letters use. Its calls may raise RequestRefused."""

    async def route_letter(
        self, namespace: str, exchange: str, record: Record
    ) -> Sequence[ReceivingQueue]:
        """Returns the queues of the record's route, and none if the exchange is missing."""

    async def pace(self, cost_us: int) -> None:
        """Charges the node's work budget, and waits if it is exhausted."""

    async def copy_letters(
        self, namespace: str, exchange: str, copies: Sequence[LetterCopy]
    ) -> list[RequestRefused | None]:
        """Publishes the copies, and returns for each why a queue has refused it."""


class RoutedLetter(NamedTuple):
    """Holds a record whose subject is its routing key, and the queues that must not receive it."""

    record: Record
    skipped: frozenset[str]
    has_expired: bool


@dataclass(slots=True)
class RoutePlan:
    """Describes where the letters of a batch go. Bit i stands for the i-th letter.

    `topics` is keyed by topic id and addressee. `copied` lists, by letter, the queues that are
    served by the publisher. `routed` has the letters that go anywhere, and `retried` those that go
    only to delay queues. `prompt` has, by the keys of `topics`, those that reach the topic without
    passing a delayed exchange. Afterwards, `stored` has those that a destination has accepted.

    During an upgrade, `uses_publisher` sends letters to replicated queues as earlier releases did,
    so that their dedup ids match. `is_upgraded` exempts those that the publisher cannot store.
    """

    catalog: TopicCatalog
    namespace: str
    exchange: str
    letters: Sequence[RoutedLetter]
    topics: dict[tuple[str, str], int] = field(default_factory=dict)
    prompt: dict[tuple[str, str], int] = field(default_factory=dict)
    copied: dict[int, list[ReceivingQueue]] = field(default_factory=dict)
    routed: int = 0
    retried: int = 0
    stored: int = 0
    uses_publisher: bool = False
    is_upgraded: bool = True

    async def resolve(self, exchanges: Exchanges) -> None:
        """Fills in the destinations. Raises RequestRefused."""
        # Most letters share a cached route, which is therefore examined only once.
        routes: dict[int, Sequence[ReceivingQueue]] = {}
        shares: dict[tuple[int, frozenset[str], bool], int] = {}
        for place, (record, skipped, _) in enumerate(self.letters):
            queues = await exchanges.route_letter(self.namespace, self.exchange, record)
            routes[id(queues)] = queues
            share = id(queues), skipped, record.HasField("key")
            shares[share] = shares.get(share, 0) | 1 << place
        for (route, skipped, has_key), bits in shares.items():
            self._add(routes[route], skipped, has_key, bits)
            await exchanges.pace(_QUEUE_US * (len(routes[route]) + len(skipped)))

    def _add(
        self, queues: Sequence[ReceivingQueue], skipped: frozenset[str], has_key: bool, bits: int
    ) -> None:
        """Adds the queues of one route as destinations of these letters."""
        catalog, copied = self.catalog, []
        # A copy in the topic of a skipped queue would reach that queue too.
        shared = {address_of(catalog, self.namespace, name).topic for name in skipped}
        for queue in queues:
            topic = catalog.topic_by_id(queue.topic_id) if queue.topic_id else None
            if queue.name in skipped or (queue.topic_id and topic is None):
                continue
            if topic is not None and topic.name in shared:
                row = catalog.subscription_by_name(topic.number, queue.subscription or "")
                if row is not None and self.is_upgraded:
                    self._add_topic(topic, row.subscription_id, bits, queue)
            elif topic is None or self._is_published(topic, has_key):
                copied.append(queue)
            else:
                self._add_topic(topic, "", bits, queue)
        if copied:
            self.routed |= bits
            self.copied.update(dict.fromkeys(offsets_of(0, bits), copied))
        if queues and all(map(self._is_delay_queue, queues)):
            self.retried |= bits

    def _is_delay_queue(self, queue: ReceivingQueue) -> bool:
        topic = self.catalog.topic_by_id(queue.topic_id)
        if topic is None:
            return False
        row = self.catalog.subscription_by_name(topic.number, queue.subscription or "")
        if row is None or row.is_placeholder:
            return False
        return settings_with_policies(self.catalog, row).delay_ms is not None

    def _add_topic(self, topic: Topic, addressee: str, bits: int, queue: ReceivingQueue) -> None:
        key = topic.topic_id, addressee
        self.topics[key] = self.topics.get(key, 0) | bits
        if not queue.is_delayed:
            self.prompt[key] = self.prompt.get(key, 0) | bits
        self.routed |= bits

    def _is_published(self, topic: Topic, has_key: bool) -> bool:
        """Returns whether the letters go to this topic as earlier releases sent them."""
        if not (self.uses_publisher and self.is_upgraded):
            return self.uses_publisher
        settings = settings_of(topic)
        return settings.machine.dedup_window_count > 0 and (has_key or not settings.compaction)


def split_by_partition(
    topic: Topic, addressee: str, letters: Sequence[RoutedLetter], bits: int, source_partition: int
) -> dict[TargetPartition, int]:
    """Assigns each letter by its key. Those without one stay together, which keeps their order."""
    shares = {0: bits}
    if topic.partitions > 1:
        shares = {}
        for place in offsets_of(0, bits):
            record, partition = letters[place].record, source_partition % topic.partitions
            if record.HasField("key"):
                partition = partition_of_key(topic, record.key)
            shares[partition] = shares.get(partition, 0) | 1 << place
    return {
        TargetPartition(topic.group_ids[partition], topic.partition_epoch, addressee): share
        for partition, share in shares.items()
    }
