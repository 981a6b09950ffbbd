"""Builds record batches, including damaged ones, and reads fetched ones."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.record.util import calc_crc32c

# Both brokers must get the same times. Retention must therefore be off in the tests' topics.
TIME_MS = 1_700_000_000_000
CODECS = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
_HEADER_FIELDS = {
    "base_offset": (0, ">q"),
    "length": (8, ">i"),
    "magic": (16, ">b"),
    "attributes": (21, ">h"),
    "last_offset_delta": (23, ">i"),
    "max_timestamp": (35, ">q"),
    "count": (57, ">i"),
}
_CRC_AT, _CHECKED_FROM = 17, 21


class SentRecord(NamedTuple):
    value: bytes | None = b"value"
    key: bytes | None = None
    headers: Sequence[tuple[str, bytes | None]] = ()
    time_ms: int = TIME_MS


def batch(
    *records: SentRecord, codec: str = "none", producer: tuple[int, int, int] = (-1, -1, -1)
) -> bytes:
    """`producer` holds the producer's id, its epoch and the first sequence number."""
    builder = DefaultRecordBatchBuilder(2, CODECS[codec], False, *producer, 2**30)
    for offset, record in enumerate(records or [SentRecord()]):
        builder.append(offset, record.time_ms, record.key, record.value, list(record.headers))
    return bytes(builder.build())


def numbered(count: int, **options: Any) -> bytes:
    return batch(*(SentRecord(b"%d" % number) for number in range(count)), **options)


def altered(original: bytes, **fields: int) -> bytes:
    """Returns the batch with other header fields and a correct checksum."""
    data = bytearray(original)
    for name, value in fields.items():
        position, layout = _HEADER_FIELDS[name]
        struct.pack_into(layout, data, position, value)
    struct.pack_into(">I", data, _CRC_AT, calc_crc32c(bytes(data[_CHECKED_FROM:])))
    return bytes(data)


def records_in(data: bytes | None, first_offset: int = 0) -> list[Any]:
    """Like a client, this skips the records before the offset that was requested."""
    batches, records = MemoryRecords(bytes(data or b"")), []
    while batches.has_next():
        fetched = batches.next_batch()
        assert fetched.validate_crc()
        records += [record for record in fetched if record.offset >= first_offset]
    return records
