"""Headers and their types; requests built by hand are what the generated messages would be."""

from __future__ import annotations

import struct
import tracemalloc
from typing import Any
from zlib import crc32

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from node.base.records.ingest import BatchLimits, BatchRefused, ingest
from quorumq import wire
from quorumq.checking import checked_record
from quorumq.errors import Corrupt
from quorumq.records import (
    Header,
    HeaderValue,
    RecordOptions,
    decoded_header,
    decompressed,
    encoded_header,
    zstd_compressed,
)
from quorumq.v1 import messaging_pb2, records_pb2

NUMBERS = st.integers(0, 2**53 - 1)
BODIES = st.binary(max_size=300)


# -------------------------------------------------------------------------------------- headers


def test_options_are_checked_before_anything_is_sent() -> None:
    def record(**options: Any) -> records_pb2.Record:
        return checked_record(
            key=None,
            value=b"v",
            headers=(),
            timestamp_ms=None,
            dedup_id=None,
            options=RecordOptions(**options),
        )

    assert record(priority=9, delay_ms=5, ttl_ms=7, subject="a.b") == records_pb2.Record(
        value=b"v", priority=9, delay_ms=5, ttl_ms=7, subject="a.b"
    )
    assert record(delay_ms=0) == records_pb2.Record(value=b"v")
    for wrong in (
        {"priority": 10},
        {"delay_ms": -1},
        {"delay_ms": 1, "deliver_at_ms": 1},
        {"ttl_ms": 0},
        {"expires_at_ms": -1},
        {"subject": 1_001 * "x"},
    ):
        with pytest.raises(ValueError, match=r"priority|_ms|subject"):
            record(**wrong)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ("text", records_pb2.HEADER_TYPE_STRING),
        (-(2**63), records_pb2.HEADER_TYPE_INT64),
        (2.5, records_pb2.HEADER_TYPE_DOUBLE),
        (True, records_pb2.HEADER_TYPE_BOOL),
        (b"\0\1", records_pb2.HEADER_TYPE_BYTES),
    ],
)
def test_a_headers_type_follows_from_its_value(value: HeaderValue, kind: int) -> None:
    assert decoded_header(encoded_header(("name", value))) == Header("name", value, kind)


def test_a_headers_type_can_be_given() -> None:
    time = Header("at", 1_700_000_000_000, records_pb2.HEADER_TYPE_TIMESTAMP_MS)
    assert decoded_header(encoded_header(time)) == time
    null = Header("null", None, records_pb2.HEADER_TYPE_STRING)
    assert decoded_header(encoded_header(null)) == null
    raw = Header("raw", struct.pack(">q", 7), records_pb2.HEADER_TYPE_INT64)
    assert decoded_header(encoded_header(raw)).value == 7


@pytest.mark.parametrize("header", [Header("n", 1.5, records_pb2.HEADER_TYPE_INT64), ("n", [1])])
def test_a_value_of_another_type(header: Header) -> None:
    with pytest.raises(TypeError):
        encoded_header(header)


@pytest.mark.parametrize("name", ["", "x" * 201, "é" * 101, "quorumq-attempts"])
def test_a_name_out_of_bounds(name: str) -> None:
    with pytest.raises(ValueError, match="1 to 200 bytes"):
        encoded_header((name, b""))


def test_bytes_that_do_not_fit_their_type_are_given_as_they_are() -> None:
    for kind in (records_pb2.HEADER_TYPE_INT64, records_pb2.HEADER_TYPE_STRING):
        bent = records_pb2.Header(name="n", value=b"\xff\xff", type=kind)
        assert decoded_header(bent).value == b"\xff\xff"


# ------------------------------------------------------------- what can never be a record

TEXTS = st.sampled_from(["", "n", "x" * 200, "x" * 201, "é" * 101, "quorumq-n", "\ud800"])
VALUES = st.sampled_from(["text", b"", None, True, 2.5, 0, (1 << 63) - 1, 1 << 63, -(1 << 63) - 1])
KINDS = st.integers(0, 8)
HEADERS = st.one_of(st.tuples(TEXTS, VALUES), st.builds(Header, TEXTS, VALUES, KINDS))


@given(
    st.lists(HEADERS, max_size=2),
    st.sampled_from([0, 0, 998, 999, 1000]),
    st.sampled_from([None, 0, (1 << 53) - 1, 1 << 53, -1, 1 << 60, 1 << 64]),
    st.one_of(st.none(), TEXTS),
)
def test_a_record_that_is_taken_is_one_that_nodes_take(
    some: list[Header], more: int, timestamp_ms: int | None, dedup_id: str | None
) -> None:
    """One that they refuse would fail the others of its batch."""
    headers = some + [Header("more", b"")] * more
    try:
        record = checked_record(
            key=None, value=b"", headers=headers, timestamp_ms=timestamp_ms, dedup_id=dedup_id
        )
    except ValueError, TypeError:
        return
    batch = wire.record_batch(wire.framed_record(record.SerializeToString()), count=1, features=0)
    ingest(batch, BatchLimits(), has_producer=False)


def test_what_nodes_refuse_in_the_test_above() -> None:
    """Else it would show nothing."""
    for bent in (
        records_pb2.Record(timestamp_ms=-1),
        records_pb2.Record(timestamp_ms=1 << 60),
        records_pb2.Record(headers=[records_pb2.Header(name="n")] * 1_001),
        records_pb2.Record(headers=[records_pb2.Header(name="n", type=7)]),  # type: ignore[arg-type]
    ):
        batch = wire.record_batch(wire.framed_record(bent.SerializeToString()), count=1, features=0)
        with pytest.raises(BatchRefused):
            ingest(batch, BatchLimits(), has_producer=False)


# ------------------------------------------------------------------------------------ by hand


@given(NUMBERS)
def test_varint(number: int) -> None:
    encoded = messaging_pb2.ProduceRequest(request_id=number).SerializeToString()
    assert wire.varint(number) == (encoded[1:] if number else b"\0")


@given(st.lists(st.tuples(st.none() | BODIES, BODIES), min_size=1, max_size=5), NUMBERS)
def test_a_request_is_what_the_generated_messages_would_be(
    records: list[tuple[bytes | None, bytes]], number: int
) -> None:
    parts = []
    for key, value in records:
        if key is None:
            parts += [wire.plain_head(len(value)), value]
        else:
            before_key, before_value = wire.keyed_heads(len(key), len(value))
            parts += [before_key, key, before_value, value]
    features = number % 8
    hashes = [crc32(key or b"") for key, _ in records][: number % 2 * len(records)]
    body = wire.record_batch(
        b"".join(parts), count=len(records), features=features, key_hashes=hashes
    )
    head = wire.request_head("topic", "id", 300)
    identity = (number, 7, number)
    request = wire.with_request_id(wire.produce_request(head, body, identity), number + 1)
    batch = records_pb2.RecordBatch(record_count=len(records), features=features, key_hashes=hashes)
    batch.records.SetInParent()
    for key, value in records:
        batch.records.records.add(key=key, value=value)
    expected = messaging_pb2.ProduceRequest(
        topic="topic",
        topic_id="id",
        partition=300,
        batch=batch,
        request_id=number + 1,
        producer=messaging_pb2.ProducerIdentity(producer_id=number, epoch=7, base_sequence=number),
    )
    assert messaging_pb2.ProduceStreamRequest.FromString(request).produce == expected


@given(st.binary(min_size=1))
def test_a_compressed_batch(plain: bytes) -> None:
    record = records_pb2.Record(value=plain)
    records = wire.framed_record(record.SerializeToString())
    body = wire.compressed_batch(
        zstd_compressed(records),
        count=1,
        features=2,
        codec=records_pb2.CODEC_ZSTD,
        uncompressed_bytes=len(records),
        key_hashes=[7],
    )
    batch = records_pb2.RecordBatch.FromString(body)
    assert (batch.record_count, batch.features, list(batch.key_hashes)) == (1, 2, [7])
    assert decompressed(batch.compressed, uncompressed_bytes=batch.uncompressed_bytes) == records


def test_a_batch_never_decompresses_beyond_what_it_says() -> None:
    bomb = zstd_compressed(bytes(10_000_000))
    silent = zstandard.ZstdCompressor(write_content_size=False).compress(bytes(10_000_000))
    tracemalloc.start()
    for frame in (bomb, silent):
        for said in (0, 100):
            with pytest.raises(Corrupt):
                decompressed(frame, uncompressed_bytes=said)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 1_000_000
    with pytest.raises(Corrupt):
        decompressed(bomb, uncompressed_bytes=20_000_000)
    assert len(decompressed(silent, uncompressed_bytes=10_000_000)) == 10_000_000


@pytest.mark.longer
def test_heads_that_are_kept_stay_few() -> None:
    for size in range(70_000):
        wire.plain_head(size)
        wire.keyed_heads(size, 1)
    assert len(wire.plain_head(3)) == 4
    assert wire.keyed_heads(1, 1) == (b"\x0a\x06\x0a\x01", b"\x12\x01")
