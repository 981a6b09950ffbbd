"""Columns say what the records one by one would: null, empty, headers, gaps, whatever is mixed."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorumq import ReadBatch, Record
from quorumq.errors import Corrupt, FeatureNotEnabled
from quorumq.read_batch import single_record
from quorumq.records import record_of, zstd_compressed
from quorumq.v1 import columns_pb2, records_pb2
from quorumq.v1.records_pb2 import RecordBatch, RecordList

BASE_OFFSET = 1000
BODIES = st.none() | st.binary(max_size=3)
HEADERS = st.lists(st.tuples(st.sampled_from("ab"), BODIES), max_size=3)
TIMES = st.sampled_from(
    [{}, {"delay_ms": 5}, {"deliver_at_ms": 9}, {"ttl_ms": 6}, {"expires_at_ms": 8, "delay_ms": 1}]
)
RECORDS = st.builds(
    lambda key, value, created, headers, subject, priority, dedup_id, times: records_pb2.Record(
        key=key,
        value=value,
        timestamp_ms=created,
        headers=[records_pb2.Header(name=name, value=body) for name, body in headers],
        subject=subject,
        priority=priority,
        dedup_id=dedup_id,
        **times,
    ),
    BODIES,
    BODIES,
    st.none() | st.integers(0, 3),
    st.just([]) | HEADERS,
    st.sampled_from(["", "a.b"]),
    st.integers(0, 2),
    st.sampled_from(["", "once"]),
    st.just({}) | TIMES,
)


def _batch(
    records: Sequence[records_pb2.Record], offsets: Sequence[int] = (), *, compressed: bool = False
) -> RecordBatch:
    batch = RecordBatch(
        record_count=len(records), offset_deltas=[offset - BASE_OFFSET for offset in offsets]
    )
    body = RecordList(records=records)
    if compressed:
        plain = body.SerializeToString()
        batch.compressed = zstd_compressed(plain)
        batch.codec = records_pb2.CODEC_ZSTD
        batch.uncompressed_bytes = len(plain)
    else:
        batch.records.CopyFrom(body)
    return batch


def _delivery(batch: RecordBatch, next_offset: int) -> columns_pb2.OpaqueDelivery:
    return columns_pb2.OpaqueDelivery(
        partition=3,
        base_offset=BASE_OFFSET,
        next_offset=next_offset,
        append_time_ms=77,
        batch=batch.SerializeToString(),
    )


def _read(batch: RecordBatch, next_offset: int = BASE_OFFSET + 1000) -> ReadBatch:
    return ReadBatch("t", _delivery(batch, next_offset))


@given(RECORDS)
def test_a_single_record_is_the_same_without_columns(record: records_pb2.Record) -> None:
    delivery = _delivery(_batch([record]), BASE_OFFSET + 1)
    assert [single_record("t", delivery)] == ReadBatch("t", delivery).records()
    for other in (_batch([record], compressed=True), _batch([record] * 2)):
        assert single_record("t", _delivery(other, BASE_OFFSET + 1)) is None


@pytest.mark.longer
@given(st.lists(RECORDS, min_size=1, max_size=6), st.booleans(), st.booleans(), st.data())
def test_a_batch_gives_what_its_records_hold(
    records: list[records_pb2.Record], compressed: bool, gaps: bool, data: st.DataObject
) -> None:
    offsets = list(range(BASE_OFFSET, BASE_OFFSET + len(records)))
    if gaps:
        numbers = st.integers(BASE_OFFSET, BASE_OFFSET + 20)
        size = len(records)
        offsets = sorted(data.draw(st.sets(numbers, min_size=size, max_size=size)))
    batch = _read(_batch(records, offsets if gaps else (), compressed=compressed))
    expected = [
        record_of(record, topic="t", partition=3, offset=offset, append_time_ms=77)
        for record, offset in zip(records, offsets, strict=True)
    ]
    first, end = sorted(data.draw(st.tuples(*[st.integers(BASE_OFFSET, BASE_OFFSET + 21)] * 2)))
    for _ in range(2):
        assert len(batch) == len(expected)
        assert list(batch.offsets) == [record.offset for record in expected]
        assert batch.keys() == [record.key for record in expected]
        assert batch.values() == [record.value for record in expected]
        assert batch.records() == expected
        assert all(type(record) is Record for record in batch)
        batch.cut(first, end)
        expected = [record for record in expected if first <= record.offset < end]
    assert batch.next_offset == end


@example(b"\x0a")
@given(st.binary(min_size=1, max_size=30))
def test_bytes_that_are_no_batch_are_corrupt_and_nothing_else(noise: bytes) -> None:
    batch = RecordBatch(
        record_count=1,
        codec=records_pb2.CODEC_ZSTD,
        compressed=zstd_compressed(noise),
        uncompressed_bytes=len(noise),
    )
    with contextlib.suppress(Corrupt):
        _read(batch)


def test_a_batch_that_miscounts_its_records_is_corrupt() -> None:
    for count in (1, 3):
        batch = _batch([records_pb2.Record(value=b"v")] * 2)
        batch.record_count = count
        with pytest.raises(Corrupt, match=f"of {count} records has 2"):
            _read(batch)


def test_an_unknown_codec() -> None:
    with pytest.raises(FeatureNotEnabled, match="codec 9"):
        _read(RecordBatch(record_count=1, compressed=b"x", codec=9))  # type: ignore[arg-type]
