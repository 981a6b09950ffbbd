"""Recognizes the batches that a full disk accepts for a compacted topic."""

import pytest
import zstandard

from node.base.records.batches import batch_of
from node.base.records.ingest import CODEC_ZSTD
from node.base.records.sparse import has_only_tombstones
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList


def plain(records):
    return batch_of([record.SerializeToString() for record in records])


def compressed(records):
    text = RecordList(records=records).SerializeToString()
    batch = RecordBatch(record_count=len(records), codec=CODEC_ZSTD, uncompressed_bytes=len(text))
    batch.compressed = zstandard.compress(text)
    return batch.SerializeToString()


@pytest.mark.parametrize("encode", [plain, compressed])
@pytest.mark.parametrize("value", [None, b"", b"value"])
def test_any_value_counts_even_an_empty_one(encode, value):
    batch = encode([Record(key=b"a"), Record(key=b"b", value=value), Record(key=b"c")])
    assert has_only_tombstones(memoryview(batch)) == (value is None)


@pytest.mark.parametrize("encode", [plain, compressed])
def test_a_malformed_or_very_large_batch_has_none(encode):
    assert not has_only_tombstones(encode([Record(key=b"a")])[:-1])
    assert not has_only_tombstones(encode([Record(key=bytes(2 << 20))]))
