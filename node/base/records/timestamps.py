"""Marks the batches whose timestamps were assigned by a broker, as with Kafka's LogAppendTime.

The mark is a bit of the stored batch's features. It therefore stays with the records when the
topic's config changes, and in every delivery, backup and mirror. Producers cannot set it, and no
state machine reads it.
"""

from __future__ import annotations

from node.base.records.ingest import FEATURES_DELIVERED
from node.partition.commands import Append
from node.v1 import wire_pb2 as wire

# The append time overrides any timestamps of the records.
APPEND_TIMED = 1 << 42
# The timestamps of the records are their append times in the log from which they were copied.
SOURCE_TIMED = 1 << 43


def mark_batch(append: Append, bit: int) -> None:
    """Adds one of these bits to a validated batch. Repeating this changes nothing."""
    if append.features & bit:
        return
    # A parser takes the last value of a field, so the records need not be parsed.
    envelope = wire.BatchSize(features=append.features & FEATURES_DELIVERED | bit)
    append.batch = b"".join((append.batch, envelope.SerializeToString()))
    append.features |= bit
    if bit == APPEND_TIMED:
        append.created_count = 0
        append.created_min_ms = 0
        append.created_max_ms = 0


def marks_of(batch: bytes) -> int:
    return wire.BatchSize.FromString(batch).features & (APPEND_TIMED | SOURCE_TIMED)
