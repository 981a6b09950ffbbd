"""Checks batches that are validated chunk by chunk, because one parse of them would take too
long."""

from random import Random

import pytest
import zstandard

from node.base.records import chunks, ingest
from node.base.records.ingest import BatchLimits, BatchRefused, check_size, ingest_steps, is_costly
from node.base.work.steps import completed
from quorumq.v1.records_pb2 import CODEC_ZSTD, Header, Record, RecordBatch, RecordList
from tests.fuzz.protobuf_fields import DELIMITED, encode_field

LIMITS = BatchLimits(16 << 20, 16 << 20)
PAIRS = 1_000_000


def field(number, value):
    return encode_field(number, DELIMITED, value)


def batch_of(body, count, *, is_compressed):
    if not is_compressed:
        return RecordBatch(record_count=count).SerializeToString() + field(4, body)
    compressed = zstandard.compress(body)
    return RecordBatch(
        record_count=count, compressed=compressed, codec=CODEC_ZSTD, uncompressed_bytes=len(body)
    ).SerializeToString()


def outcome(batch, limits):
    try:
        return ingest.ingest(batch, limits, has_producer=False)
    except BatchRefused as refused:
        return refused.reason, refused.message


@pytest.mark.parametrize("is_compressed", [False, True])
def test_chunks_give_the_same_outcome_as_one_parse(is_compressed, monkeypatch):
    random, cases = Random(1), []
    rare = {
        "key": b"k",
        "subject": "a.b",
        "dedup_id": "id",
        "priority": 3,
        "ttl_ms": 9,
        "headers": [Header(name="h", value=bytes(80))],
    }
    for _ in range(150):
        records = [
            Record(
                value=bytes(random.randrange(200)),
                timestamp_ms=random.choice([None, random.randrange(1_000)]),
                **{name: value for name, value in rare.items() if random.random() < 0.1},
            )
            for _ in range(random.randrange(1, 15))
        ]
        body = RecordList(records=records).SerializeToString()
        batch = batch_of(body, len(records) + (random.random() < 0.1), is_compressed=is_compressed)
        limits = random.choice(
            [LIMITS, LIMITS, BatchLimits(900, 900), BatchLimits(requires_keys=True)]
        )
        cases.append((batch, limits, outcome(batch, limits)))
    monkeypatch.setattr(ingest, "QUICK_BYTES", 0)
    monkeypatch.setattr(chunks, "QUICK_BYTES", 0)
    monkeypatch.setattr(chunks, "_CHUNK_BYTES", 300)
    for batch, limits, expected in cases:
        assert outcome(batch, limits) == expected


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize(
    ("body", "count"),
    [
        (b"\x0a\x00" * PAIRS, 1),
        (field(1, b"\x22\x00" * PAIRS), 1),
        (field(1, b"\x22\x00" * 1_000) * 1_000, 1_000),
        (field(1, field(3, bytes(2 * PAIRS))), 1),
        (field(1, field(4, b"\x0a\x00" * PAIRS)), 1),
    ],
    ids=["records", "headers", "spread headers", "timestamps", "header names"],
)
def test_millions_of_fields_are_refused_without_parsing_them_at_once(
    body, count, is_compressed, monkeypatch
):
    batch, parse, sizes = batch_of(body, count, is_compressed=is_compressed), ingest.parse, []
    assert is_costly(batch)
    monkeypatch.setattr(
        ingest, "parse", lambda kind, data: sizes.append(len(data)) or parse(kind, data)
    )
    for steps in (ingest_steps(batch, LIMITS, has_producer=False), check_size(batch, 16 << 20)):
        next(steps)
        with pytest.raises(BatchRefused):
            completed(steps)
    assert max(sizes) < 100_000


def test_an_ordinary_batch_is_checked_in_one_step():
    records = [Record(value=bytes(80), headers=[Header(name="h")], subject="s")] * 10_000
    batch = batch_of(RecordList(records=records).SerializeToString(), 10_000, is_compressed=False)
    assert list(ingest_steps(batch, LIMITS, has_producer=False)) == []
