"""Which partition a key belongs to: the same rule in every language (partitioner.json)."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Sequence

from quorumq.v1.admin_pb2 import KEY_HASH_CRC32, KEY_HASH_MURMUR2
from quorumq.v1.records_pb2 import Record

GROUP_HEADER_BYTES = b"JMSXGroupID"
_GROUP_HEADER = GROUP_HEADER_BYTES.decode()
_MURMUR_SEED, _MURMUR_FACTOR, _MASK = 0x9747B28C, 0x5BD1E995, 0xFFFFFFFF


def hashed_bytes(record: Record) -> bytes | None:
    """Returns what chooses the record's partition: its key, its message group or its dedup id."""
    if record.HasField("key"):
        return record.key
    for header in record.headers:
        if header.name == _GROUP_HEADER and header.HasField("value"):
            return header.value
    return record.dedup_id.encode() or None


def partition_of(key: bytes, slot_map: Sequence[int]) -> int:
    """The partition of a key, by the slot that its crc32 (IEEE, as zlib) falls into. `slot_map` has
    one partition per slot, see `full_slot_map`."""
    return slot_map[zlib.crc32(key) % len(slot_map)]


def kafka_partition_of(key: bytes, partitions: int) -> int:
    """Returns the partition that Kafka's Java client chooses for a key, by its murmur2 hash."""
    value, whole = _MURMUR_SEED ^ len(key), len(key) & ~3
    for (word,) in struct.iter_unpack("<I", key[:whole]):
        mixed = word * _MURMUR_FACTOR & _MASK
        value = (value * _MURMUR_FACTOR ^ (mixed ^ mixed >> 24) * _MURMUR_FACTOR) & _MASK
    if whole < len(key):
        value = (value ^ int.from_bytes(key[whole:], "little")) * _MURMUR_FACTOR & _MASK
    value = (value ^ value >> 13) * _MURMUR_FACTOR & _MASK
    return ((value ^ value >> 15) & 0x7FFFFFFF) % partitions


def librdkafka_partition_of(key: bytes, partitions: int) -> int:
    """Returns the partition that librdkafka chooses for a key by default."""
    return zlib.crc32(key) % partitions


# The values of a topic's `key_hash` that do not use its slot map.
KAFKA_PARTITIONERS: dict[int, Callable[[bytes, int], int]] = {
    KEY_HASH_MURMUR2: kafka_partition_of,
    KEY_HASH_CRC32: librdkafka_partition_of,
}


def full_slot_map(slot_map: Sequence[int], *, hash_slots: int, partitions: int) -> list[int]:
    """The partition of each slot. An empty map, as the metadata of a topic that was never split
    has it, means slot mod partitions. Raises ValueError when they contradict each other."""
    if not slot_map:
        return [slot % partitions for slot in range(hash_slots)]
    if len(slot_map) != hash_slots or max(slot_map) >= partitions:
        raise ValueError(
            f"a slot map of {len(slot_map)} up to partition {max(slot_map)} "
            f"for {hash_slots} slots and {partitions} partitions"
        )
    return list(slot_map)
