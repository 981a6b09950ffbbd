"""Finds the batcher of each published record, and discards the batchers that are not needed.

An idle batcher is kept, because its producer id occupies the partition until it expires, and a new
batcher would need another. There may be a million shared topics, however. Of those, only the most
recent keep a batcher, and further ones keep its *identity*: the producer id and next sequence.
A fan-out can reach all of them, so its excess batchers are dropped as soon as they are idle.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from functools import partial
from math import inf

from cluster.api import RandomSource
from node.base.records.groups import ordering_key
from node.log.produce.batcher import BatcherContext, PartitionBatcher
from node.log.produce.budget import ALARMED_BYTES_MAX, Budget
from node.store.metadata.shared.model import FIRST_INSTANCE_ID
from node.store.metadata.topics.key_hashes import partitioner_of
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.producer_ids import ProducerIds
from quorumq.v1.records_pb2 import Record

_BATCHERS_PRUNED_MIN = 64
IDLE_BATCHERS_MAX = 512  # of shared topics, after a pruning
IDENTITIES_MAX = 30_000  # of the batchers that were dropped
_NO_IDENTITY = 0, 0


class BatcherTable:
    """The batchers of a node, of which each partition has up to two."""

    def __init__(
        self, context: BatcherContext, producer_ids: ProducerIds, random: RandomSource
    ) -> None:
        self._context = context
        self._producer_ids = producer_ids
        self._random = random
        # The keys are the group id, and whether the batcher has an identity.
        self._batchers: dict[tuple[int, bool], PartitionBatcher] = {}
        self._identities: OrderedDict[int, tuple[int, int]] = OrderedDict()  # by group id
        self._prune_at = _BATCHERS_PRUNED_MIN  # a number of batchers

    def __iter__(self) -> Iterator[PartitionBatcher]:
        return iter(self._batchers.values())

    def of_records(self, topic: Topic, records: Sequence[Record]) -> list[PartitionBatcher]:
        """Chooses partitions as Produce does: by key or group, else by dedup id, else at random."""
        if topic.partitions == 1:
            return [self.of_partition(topic, 0)] * len(records)
        random_partition = self._random.randrange(0, topic.partitions)
        partition_of = partitioner_of(topic)
        batchers = []
        for record in records:
            key = ordering_key(record)
            if key is None and record.dedup_id:
                key = record.dedup_id.encode()
            partition = random_partition if key is None else partition_of(key)
            batchers.append(self.of_partition(topic, partition))
        return batchers

    def of_partition(
        self, topic: Topic, partition: int, *, has_identity: bool = True
    ) -> PartitionBatcher:
        """Returns the partition's batcher, which is created if necessary."""
        group_id = topic.group_ids[partition]
        key = group_id, has_identity
        batcher = self._batchers.get(key)
        if batcher is None:
            if len(self._batchers) >= self._prune_at:
                self._prune()
            ids = self._producer_ids if has_identity else None
            identity = (
                self._identities.pop(group_id, _NO_IDENTITY) if has_identity else _NO_IDENTITY
            )
            release = partial(self._release, key)
            batcher = PartitionBatcher(
                self._context, topic.number, partition, ids, identity, release
            )
            self._batchers[key] = batcher
        return batcher

    def _prune(self) -> None:
        """Drops the batchers of deleted topics, and the oldest idle ones of shared topics."""
        idle = []
        for key, batcher in list(self._batchers.items()):
            group_id, _ = key
            if group_id >= FIRST_INSTANCE_ID:
                if batcher.is_idle:
                    idle.append(key)
            elif self._context.catalog.is_group_deleted(group_id):
                del self._batchers[key]
        excess = max(0, len(idle) - IDLE_BATCHERS_MAX)
        for key in idle[:excess]:
            self._drop(key)
        self._prune_at = max(_BATCHERS_PRUNED_MIN, 2 * len(self._batchers))

    def _release(self, key: tuple[int, bool]) -> None:
        if len(self._batchers) > IDLE_BATCHERS_MAX:
            self._drop(key)

    def _drop(self, key: tuple[int, bool]) -> None:
        """Drops an idle batcher, and keeps its identity."""
        group_id, _ = key
        producer_id, sequence = self._batchers.pop(key).identity
        if producer_id:
            self._identities[group_id] = producer_id, sequence
            if len(self._identities) > IDENTITIES_MAX:
                self._identities.popitem(last=False)
        if self._prune_at > 4 * len(self._batchers):  # A wide fan-out has raised it.
            self._prune_at = max(_BATCHERS_PRUNED_MIN, self._prune_at // 2)

    def full_budget(self, topic: Topic | None) -> Budget | None:
        """Returns a budget that a publisher to the topic has to wait for, if there is one."""
        gate = self._context.produce.queues.gate
        if gate.is_closed:
            return gate
        node_budget = self._context.budget
        if not node_budget.fits(1):
            return node_budget
        if topic is None:
            return None
        is_alarmed = self._context.produce.node.counters.memory_alarm_now
        bytes_max = ALARMED_BYTES_MAX if is_alarmed else inf
        for group_id in topic.group_ids:
            batcher = self._batchers.get((group_id, True))
            if batcher is not None and (full := batcher.full_budget(bytes_max)) is not None:
                return full
        return None
