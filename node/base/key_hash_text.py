"""Names key hashes in the JSON format of records, and explains why none could be chosen."""

from __future__ import annotations

from quorumq.v1 import admin_pb2 as pb

KEY_HASHES = {
    "quorumq": pb.KEY_HASH_QUORUMQ,
    "murmur2": pb.KEY_HASH_MURMUR2,
    "crc32": pb.KEY_HASH_CRC32,
    "unknown": pb.KEY_HASH_UNKNOWN,
}
KEY_HASH_NAMES = {number: name for name, number in KEY_HASHES.items()}


def unknown_hash_text(topic: str) -> str:
    return (
        f"the partition of a key in {topic} is unknown, because the topic does not set key_hash,"
        " and its stored keys do not tell the hash, or the copied records had another. Set"
        " key_hash to murmur2 (Kafka's Java client), crc32 (librdkafka) or quorumq, or name the"
        " partition"
    )
