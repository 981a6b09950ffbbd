"""Cuts an encoded batch into runs of records that the protobuf library can parse quickly.

The library cannot be interrupted, and spends up to 50 ns and 20 bytes on each byte of a message
that consists of tiny fields. What is too large for one call is therefore counted here first.
All functions raise DecodeError.
"""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import DecodeError

from node.base.records.wire_fields import fields_of
from node.base.work.steps import Steps

# This much is parsed without a check of its fields. It covers a batch of the default size.
QUICK_BYTES = 1_200_000
_RUN_BYTES = 64 << 10
_FIELDS_PER_STEP = 2_000
# A batch may list a key hash for each of 100,000 records, and all may have 32 KiB of empty fields.
_BATCH_FIELDS_MAX = 120_000
_RECORD_FIELDS_MAX = 20_000
_ENVELOPE_BYTES_MAX = 600_000
_RECORDS, _COMPRESSED, _EMPTY_RECORDS = 4, 5, b"\x22\x00"  # of a RecordBatch
_RECORD = 1  # of a RecordList
_HEADERS, _NUMBERS = 4, (3, 7, 8, 9, 10, 11)  # of a Record
_SMALL_BYTES = 64
_OR_UNKNOWN = "or fields that this node does not know"


class Run(NamedTuple):
    """Holds an encoded RecordList, and its number of records."""

    text: memoryview
    record_count: int


def envelope_and_records(batch: memoryview) -> Steps[tuple[bytes, memoryview]]:
    """Returns the RecordBatch without its uncompressed records, and their RecordList."""
    kept = bytearray()
    body = None
    kept_bytes = 0
    for place, (number, begin, value, end) in enumerate(fields_of(batch), 1):
        if number in (_RECORDS, _COMPRESSED):
            if body is not None:
                raise DecodeError("it has more than one body")
            body = batch[value:end]
        else:
            kept_bytes += end - begin
        if place > _BATCH_FIELDS_MAX or kept_bytes > _ENVELOPE_BYTES_MAX:
            raise DecodeError(f"it has too many columns, {_OR_UNKNOWN}")
        is_records = number == _RECORDS and batch[begin] & 7 == 2
        kept += _EMPTY_RECORDS if is_records else batch[begin:end]
        if not place % _FIELDS_PER_STEP:
            yield _FIELDS_PER_STEP
    return bytes(kept), batch[:0] if body is None else body


def runs_of(text: memoryview) -> Steps[list[Run]]:
    """Cuts a RecordList between records. A large record is a run of its own."""
    runs: list[Run] = []
    first = 0
    count = 0
    for place, (number, begin, value, end) in enumerate(fields_of(text), 1):
        if end - first > _RUN_BYTES and begin > first:
            runs.append(Run(text[first:begin], count))
            first = begin
            count = 0
        if number == _RECORD and text[begin] & 7 == 2:
            count += 1
            if end - value > QUICK_BYTES:
                yield from _check_fields(text[value:end])
        if not place % _FIELDS_PER_STEP:
            if place > _BATCH_FIELDS_MAX:
                raise DecodeError(f"it has too many records, {_OR_UNKNOWN}")
            yield _FIELDS_PER_STEP
    return [*runs, Run(text[first:], count)]


def _check_fields(record: memoryview) -> Steps[None]:
    """Rejects a record unless nearly all of its bytes are in a few values."""
    messages = [record]
    count = 0
    for message in messages:
        for number, _, value, end in fields_of(message):
            if message is record and end - value > _SMALL_BYTES:
                if number in _NUMBERS:
                    raise DecodeError("a record has a list in place of a number")
                if number == _HEADERS:
                    messages.append(record[value:end])
            if not (count := count + 1) % _FIELDS_PER_STEP:
                if count > _RECORD_FIELDS_MAX:
                    raise DecodeError(f"a record has too many headers, {_OR_UNKNOWN}")
                yield _FIELDS_PER_STEP
