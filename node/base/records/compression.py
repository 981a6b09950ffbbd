"""Compressed batches for readers that take none."""

from __future__ import annotations

from node.base.records.ingest import BYTES_LIMIT, FEATURES, decompress, parse
from node.base.records.wire_fields import field_head
from node.v1 import wire_pb2 as wire

COMPRESSED = FEATURES["compression"]


def decompressed(batch: bytes) -> bytes:
    """The same batch without compression. What was compressed is the list of records as it stands
    in a batch, so nothing is parsed: of 100,000 records that would take 40 ms, and this takes 1."""
    opened = parse(wire.OpaqueRecordBatch, batch)
    if not opened.HasField("compressed"):
        return batch
    body = decompress(opened.compressed, opened.uncompressed_bytes, BYTES_LIMIT)
    opened.ClearField("compressed")
    opened.codec = opened.uncompressed_bytes = 0
    opened.features &= ~COMPRESSED
    head = field_head(opened.RECORDS_FIELD_NUMBER, len(body))
    return b"".join((opened.SerializeToString(), head, body))
