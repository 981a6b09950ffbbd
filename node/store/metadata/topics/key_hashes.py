"""Assigns keys to partitions, by the hash that a topic's `key_hash` setting names."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from functools import lru_cache

from node.store.metadata.topics.growth import grown_slot_map
from node.store.metadata.topics.model import SLOTS_PER_PARTITION, Topic, TopicGrowth
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.partitioner import KAFKA_PARTITIONERS
from quorumq.v1 import admin_pb2 as pb


def partitioner_of(
    topic: Topic, fallback: pb.KeyHash = pb.KEY_HASH_UNSPECIFIED
) -> Callable[[bytes], int]:
    """Returns the function from a key to its partition. `fallback` applies if no hash is set."""
    kafka_partitioner = KAFKA_PARTITIONERS.get(settings_of(topic).key_hash or fallback)
    if kafka_partitioner is not None:
        return lambda key: kafka_partitioner(key, topic.partitions)
    slots = topic.hash_slots
    return lambda key: topic.partition_of_slot(zlib.crc32(key) % slots)


def partition_of_key(topic: Topic, key: bytes) -> int:
    return partitioner_of(topic)(key)


def has_owned(
    topic: Topic, partition: int, key: bytes, fallback: pb.KeyHash = pb.KEY_HASH_UNSPECIFIED
) -> bool:
    """Returns whether the key belongs to this partition, or did before a growth."""
    kafka_partitioner = KAFKA_PARTITIONERS.get(settings_of(topic).key_hash or fallback)
    if kafka_partitioner is not None:
        counts = {topic.initial_partitions, *(growth.partitions for growth in topic.growths)}
        return any(kafka_partitioner(key, count) == partition for count in counts)
    digest = zlib.crc32(key)
    maps = _slot_owners(topic.initial_partitions, topic.growths)
    return any(owners[digest % len(owners)] == partition for owners in maps)


@lru_cache(maxsize=4)
def _slot_owners(partitions: int, growths: tuple[TopicGrowth, ...]) -> list[list[int]]:
    """Returns every slot map that the topic has had, as the partition of each slot. It replays the
    growths, since the catalog keeps only the latest map."""
    maps = [[slot % partitions for slot in range(partitions * SLOTS_PER_PARTITION)]]
    for growth in growths:
        if growth.partitions > partitions:
            data = grown_slot_map(maps[-1], partitions, growth.partitions)
            maps.append([int.from_bytes(data[n : n + 2], "little") for n in range(0, len(data), 2)])
            partitions = growth.partitions
    return maps
