"""Encodes the response to a Fetch."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from node.base.work.steps import Steps
from node.protocols.kafka.batches.batch_format import varint
from node.protocols.kafka.errors import KafkaCode

_FIRST_LOG_START_VERSION = 5
_FIRST_SESSION_VERSION = 7
_FIRST_PREFERRED_REPLICA_VERSION = 11
_FIRST_FLEXIBLE_VERSION = 12
_PARTITION = struct.Struct(">ihqq")
# A transport writes one large part faster than many small ones.
_JOINED_BYTES_MAX = 16 << 10
_QUICK_ROWS = 1_000  # Each topic or partition beyond these is a step, so that others can run.

Parts = list[bytes | memoryview]


class FetchAnswer(NamedTuple):
    """Holds the result for one partition."""

    partition: int
    code: KafkaCode
    first_offset: int
    end_offset: int
    stable_offset: int
    batches: Parts
    read_replica: int = -1


def encode_fetch_response(
    version: int,
    throttle_ms: int,
    code: KafkaCode,
    topics: Sequence[tuple[str, Sequence[FetchAnswer | bytes]]],
) -> Steps[Parts]:
    """Encodes a response of versions 4 to 12 as a list of parts, without copying large batches.

    An answer without batches may be given as the result of `encode_row`.
    """
    is_flexible = version >= _FIRST_FLEXIBLE_VERSION
    length = _compact_length if is_flexible else _length
    no_tags = b"\0" if is_flexible else b""
    parts: Parts = []
    rows = 0
    buffer = bytearray(throttle_ms.to_bytes(4))
    if version >= _FIRST_SESSION_VERSION:
        buffer += struct.pack(">hi", code, 0)  # The id 0 means that there is no fetch session.
    buffer += length(len(topics))
    for name, answers in topics:
        encoded = name.encode()
        buffer += length(len(encoded)) if is_flexible else len(encoded).to_bytes(2)
        buffer += encoded + length(len(answers))
        for answer in answers:
            if isinstance(answer, bytes):
                buffer += answer
            else:
                buffer += encode_row(version, answer)
                for batch in answer.batches:
                    if len(batch) <= _JOINED_BYTES_MAX:
                        buffer += batch
                    else:
                        parts += (bytes(buffer), batch) if buffer else (batch,)
                        buffer.clear()
            buffer += no_tags
            rows += 1
            if rows > _QUICK_ROWS:
                yield
        buffer += no_tags
        rows += 1
        if rows > _QUICK_ROWS:
            yield
    return [*parts, bytes(buffer + no_tags)]


def encode_row(version: int, answer: FetchAnswer) -> bytes:
    """Returns the fields of a partition that precede its batches."""
    is_flexible = version >= _FIRST_FLEXIBLE_VERSION
    row = _PARTITION.pack(answer.partition, answer.code, answer.end_offset, answer.stable_offset)
    if version >= _FIRST_LOG_START_VERSION:
        row += answer.first_offset.to_bytes(8, signed=True)
    row += b"\1" if is_flexible else bytes(4)  # Aborted records are never sent, so none is listed.
    if version >= _FIRST_PREFERRED_REPLICA_VERSION:
        row += answer.read_replica.to_bytes(4, signed=True)
    size = sum(map(len, answer.batches))
    return row + (_compact_length(size) if is_flexible else _length(size))


def _length(count: int) -> bytes:
    return count.to_bytes(4)


def _compact_length(count: int) -> bytes:
    return varint(count + 1)
