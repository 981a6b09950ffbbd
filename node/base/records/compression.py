"""Decompresses batches for readers that accept no compression."""

from __future__ import annotations

from node.base.records.ingest import BYTES_LIMIT, FEATURES, decompress, parse
from node.base.records.wire_fields import field_head
from node.v1 import wire_pb2 as wire

COMPRESSED = FEATURES["compression"]


def decompressed(batch: bytes) -> bytes:
    """Returns the batch without compression. The compressed body is an encoded record list, so it
    is inserted unparsed. That takes 1 ms instead of 40 ms for 100,000 records."""
    opened = parse(wire.OpaqueRecordBatch, batch)
    if not opened.HasField("compressed"):
        return batch
    body = decompress(opened.compressed, opened.uncompressed_bytes, BYTES_LIMIT)
    opened.ClearField("compressed")
    opened.codec = 0
    opened.uncompressed_bytes = 0
    opened.features &= ~COMPRESSED
    head = field_head(opened.RECORDS_FIELD_NUMBER, len(body))
    return b"".join((opened.SerializeToString(), head, body))
