"""Produce requests as bytes, built by hand.

A record costs the protobuf library 640 ns to build from Python, and its bytes are known beforehand
but for the lengths: two list appends and a share of one join do. Tested against the generated
messages for every shape. Field numbers: proto/quorumq/v1/{records,messaging}.proto.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from struct import pack

_RECORD = b"\x0a"  # RecordList.records = 1
_KEY = b"\x0a"  # Record.key = 1
_VALUE = b"\x12"  # Record.value = 2

# Heads by size. Sizes repeat; a bound keeps odd callers from filling memory.
_CACHED_MAX = 65_536
_plain_heads: dict[int, bytes] = {}
_keyed_heads: dict[tuple[int, int], tuple[bytes, bytes]] = {}


@lru_cache(maxsize=4_096)  # Most numbers of a request are those of the one before.
def varint(value: int) -> bytes:
    """Of a number that is not negative."""
    if value < 0x80:
        return bytes((value,))
    if value < 0x4000:
        return bytes((value & 0x7F | 0x80, value >> 7))
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def plain_head(size: int) -> bytes:
    """What stands before the value of a record that has nothing else, in a RecordList."""
    head = _plain_heads.get(size)
    if head is None:
        record = _VALUE + varint(size)
        head = _RECORD + varint(len(record) + size) + record
        if len(_plain_heads) >= _CACHED_MAX:
            _plain_heads.clear()
        _plain_heads[size] = head
    return head


def keyed_heads(key_size: int, size: int) -> tuple[bytes, bytes]:
    """What stands before the key, and between key and value, of a record that has just these."""
    heads = _keyed_heads.get((key_size, size))
    if heads is None:
        before_key = _KEY + varint(key_size)
        before_value = _VALUE + varint(size)
        record_size = len(before_key) + key_size + len(before_value) + size
        heads = (_RECORD + varint(record_size) + before_key, before_value)
        if len(_keyed_heads) >= _CACHED_MAX:
            _keyed_heads.clear()
        _keyed_heads[key_size, size] = heads
    return heads


def framed_record(record: bytes) -> bytes:
    """A serialised Record as an element of a RecordList."""
    return _RECORD + varint(len(record)) + record


def record_size(framed_size: int) -> int:
    """Of the Record in an element of a RecordList. Where the length grows by a byte, one less."""
    return framed_size - 1 - len(varint(framed_size))


def record_batch(
    records: bytes, *, count: int, features: int, key_hashes: Sequence[int] = ()
) -> bytes:
    """A RecordBatch of a serialised RecordList."""
    head = _counts(count, features)
    return b"".join((head, b"\x22", varint(len(records)), records, _hashes(key_hashes)))


def compressed_batch(
    compressed: bytes,
    *,
    count: int,
    features: int,
    codec: int,
    uncompressed_bytes: int,
    key_hashes: Sequence[int] = (),
) -> bytes:
    return b"".join(
        (
            _counts(count, features),
            b"\x2a",
            varint(len(compressed)),
            compressed,
            b"\x30" + varint(codec),
            b"\x38" + varint(uncompressed_bytes),
            _hashes(key_hashes),
        )
    )


def _counts(count: int, features: int) -> bytes:
    return b"\x10" + varint(count) + (b"\x18" + varint(features) if features else b"")


def _hashes(key_hashes: Sequence[int]) -> bytes:
    count = len(key_hashes)
    return b"\x42" + varint(4 * count) + pack(f"<{count}I", *key_hashes) if count else b""


def request_head(topic: str, topic_id: str, partition: int) -> bytes:
    """The fields of a ProduceRequest that are the same for a whole partition."""
    name, identity = topic.encode(), topic_id.encode()
    return b"".join(
        (
            b"\x0a" + varint(len(name)) + name,
            b"\x12" + varint(len(identity)) + identity,
            b"\x18" + varint(partition),
        )
    )


def produce_request(
    head: bytes, batch: bytes, producer: tuple[int, int, int] | None, partition_epoch: int = 0
) -> bytes:
    """A ProduceRequest without its request_id. `producer`: id, epoch, base_sequence."""
    parts: Sequence[bytes] = (head, b"\x22", varint(len(batch)), batch)
    if producer is not None:
        producer_id, epoch, base_sequence = producer
        identity = b"\x08" + varint(producer_id) + b"\x10" + varint(epoch)
        identity += b"\x18" + varint(base_sequence)
        parts = (*parts, b"\x2a", varint(len(identity)), identity)
    if partition_epoch:
        parts = (*parts, b"\x40", varint(partition_epoch))
    return b"".join(parts)


def with_request_id(request: bytes, request_id: int) -> bytes:
    """A ProduceStreamRequest of a ProduceRequest that has no request_id yet."""
    tail = b"\x38" + varint(request_id)
    return b"".join((b"\x0a", varint(len(request) + len(tail)), request, tail))
