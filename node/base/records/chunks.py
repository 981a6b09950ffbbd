"""Cuts an encoded batch into chunks of records that the protobuf library can parse quickly.

The library cannot be interrupted, and spends up to 50 ns and 20 bytes on each byte of a message
that consists of tiny fields. The fields of a large batch are therefore scanned and counted here
first, in steps. The *envelope* is all of a batch but its records.
All functions raise DecodeError.
"""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import DecodeError

from node.base.records.wire_fields import LENGTH_DELIMITED, WIRE_TYPE_MASK, fields_of
from node.base.work.steps import Steps

# This much is parsed without a check of its fields. It covers a batch of the default size.
QUICK_BYTES = 1_200_000
_CHUNK_BYTES = 64 << 10
_FIELDS_PER_STEP = 2_000
# A batch may list a key hash for each of 100,000 records, and all may have 32 KiB of empty fields.
_BATCH_FIELDS_MAX = 120_000
_RECORD_FIELDS_MAX = 20_000
_ENVELOPE_BYTES_MAX = 600_000
_SMALL_BYTES = 64  # A smaller value cannot hide many fields.

# Field numbers.
_RECORDS = 4  # RecordBatch.records
_COMPRESSED = 5  # RecordBatch.compressed
_RECORD = 1  # RecordList.records
_HEADERS = 4  # Record.headers
_NUMBERS = (3, 7, 8, 9, 10, 11)  # The numeric fields of Record.

_EMPTY_RECORDS = b"\x22\x00"  # RecordBatch.records with a length of 0.
_OR_UNKNOWN = "or fields that this node does not know"


class Chunk(NamedTuple):
    """Holds an encoded RecordList, and its number of records."""

    text: memoryview
    record_count: int


def envelope_and_records(batch: memoryview) -> Steps[tuple[bytes, memoryview]]:
    """Returns the RecordBatch without its uncompressed records, and their RecordList."""
    envelope = bytearray()
    body = None
    envelope_bytes = 0
    for field_count, (number, begin, value_at, end) in enumerate(fields_of(batch), 1):
        if number in (_RECORDS, _COMPRESSED):
            if body is not None:
                raise DecodeError("it has more than one body")
            body = batch[value_at:end]
        else:
            envelope_bytes += end - begin
        if field_count > _BATCH_FIELDS_MAX or envelope_bytes > _ENVELOPE_BYTES_MAX:
            raise DecodeError(f"it has too many columns, {_OR_UNKNOWN}")
        is_records = number == _RECORDS and batch[begin] & WIRE_TYPE_MASK == LENGTH_DELIMITED
        envelope += _EMPTY_RECORDS if is_records else batch[begin:end]
        if not field_count % _FIELDS_PER_STEP:
            yield
    return bytes(envelope), batch[:0] if body is None else body


def chunks_of(text: memoryview) -> Steps[list[Chunk]]:
    """Cuts a RecordList between records. A large record is a chunk of its own."""
    chunks: list[Chunk] = []
    chunk_begin = 0
    count = 0
    for field_count, (number, begin, value_at, end) in enumerate(fields_of(text), 1):
        if end - chunk_begin > _CHUNK_BYTES and begin > chunk_begin:
            chunks.append(Chunk(text[chunk_begin:begin], count))
            chunk_begin = begin
            count = 0
        if number == _RECORD and text[begin] & WIRE_TYPE_MASK == LENGTH_DELIMITED:
            count += 1
            if end - value_at > QUICK_BYTES:
                yield from _check_fields(text[value_at:end])
        if not field_count % _FIELDS_PER_STEP:
            if field_count > _BATCH_FIELDS_MAX:
                raise DecodeError(f"it has too many records, {_OR_UNKNOWN}")
            yield
    return [*chunks, Chunk(text[chunk_begin:], count)]


def _check_fields(record: memoryview) -> Steps[None]:
    """Rejects a large record that has too many fields, including those inside its headers."""
    messages = [record]  # Large headers are appended during the loop.
    count = 0
    for message in messages:
        for number, _, value_at, end in fields_of(message):
            if message is record and end - value_at > _SMALL_BYTES:
                if number in _NUMBERS:
                    raise DecodeError("a record has a list in place of a number")
                if number == _HEADERS:
                    messages.append(record[value_at:end])
            count += 1
            if not count % _FIELDS_PER_STEP:
                if count > _RECORD_FIELDS_MAX:
                    raise DecodeError(f"a record has too many headers, {_OR_UNKNOWN}")
                yield
