"""Tests the conversion between Kafka batches and stored batches."""

import struct
import tracemalloc
from random import Random

import pytest
from kafka.record.memory_records import MemoryRecords

from node.api.records import encode_batch
from node.base.records.compression import decompressed
from node.base.records.ingest import BatchRefused, ingest
from node.base.records.kafka_batches import READER_GUARD
from node.base.records.kafka_codecs import decompress
from node.protocols.kafka.batches.batch_decoder import CHUNK_BYTES, KafkaBatchDecoder
from node.protocols.kafka.batches.batch_encoder import STEP_ITEMS, encode_steps, gap_marker
from node.protocols.kafka.batches.batch_format import parse_header
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.v1.wire_pb2 import Delivery
from quorumq.v1 import records_pb2 as pb
from tests.fuzz.kafka import (
    LIMITS,
    compressed_forms,
    fetched,
    kafka_batch,
    plain_records,
    read_back,
    stored,
)

NOW_MS = 1_700_000_000_000
UNUSUAL = [
    (-1, None, None, []),
    (NOW_MS, b"", b"", []),
    (0, b"\xff", bytes(5_000), [("a", b"1"), ("a", None), ("a", b"")]),
    (-7, b"k", b"v", [("", b"x"), ("b", b"1"), ("quorumq-c", None), ("é" * 101, b"2")]),
    (NOW_MS - 5, None, b"v", [(f"h{n}", b"") for n in range(1_002)]),
]
FORMS = list(compressed_forms(b"x"))


def sent(records, form="none"):
    codec, body = compressed_forms(plain_records(records))[form]
    return kafka_batch(body, len(records), records[0][0], codec)


def round_trip(records, form="none"):
    batch = stored(sent(records, form))
    ingest(batch, LIMITS, has_producer=False)
    return list(read_back(fetched(batch, len(records))).values())


def code_for(data, bytes_max=1 << 20):
    with pytest.raises(KafkaRefused) as caught:
        stored(data, bytes_max)
    return caught.value.code


def varint(number):
    number, encoded = number << 1, bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


@pytest.mark.parametrize("form", FORMS)
def test_records_come_back_exactly(form):
    assert round_trip(UNUSUAL, form) == UNUSUAL
    assert pb.RecordBatch.FromString(stored(sent(UNUSUAL, form))).HasField("compressed") == (
        form != "none"
    )


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("first", [(NOW_MS, b"k", b"v", []), UNUSUAL[3]])
def test_a_fetched_batch_has_the_codec_of_its_producer(form, first):
    records = [first, (NOW_MS, b"k", bytes(1_000), [])]
    data = sent(records, form)
    returned = fetched(stored(data), 2)
    assert parse_header(returned).attributes == parse_header(data).attributes
    assert list(read_back(returned).values()) == records


@pytest.mark.longer
@pytest.mark.parametrize("last", [b"", None])
def test_headers_stay_with_their_records_across_steps(last):
    records = [(n, None, b"v", [("a", b"%d" % n), ("é", last)][: n % 3]) for n in range(6_000)]
    assert round_trip(records) == records


def test_other_protocols_see_the_headers_that_the_broker_accepts():
    records = pb.RecordBatch.FromString(decompressed(stored(sent(UNUSUAL)))).records.records
    assert [header.name for header in records[3].headers] == ["b"]
    assert len(records[4].headers) == 1_000
    assert [bool(record.protocol_data) for record in records] == [True, False, False, True, True]


def test_a_large_batch_is_converted_in_steps():
    sizes = [10] * (STEP_ITEMS + 5) + [CHUNK_BYTES + 1, 100, 20_000, CHUNK_BYTES - 20, 0]
    records = [(NOW_MS + n // 100, b"%d" % n, bytes(size), []) for n, size in enumerate(sizes)]
    data = sent(records, "lz4")
    steps = list(KafkaBatchDecoder(data, parse_header(data)).steps(1 << 20))
    assert len(steps) > 3
    assert max(steps) < 2 * CHUNK_BYTES
    assert round_trip(records, "lz4") == records
    assert len(list(MemoryRecords(fetched(stored(data), len(records))))) == 2


@pytest.mark.longer
@pytest.mark.parametrize("form", FORMS[1:])
def test_decompression_stops_at_the_limit(form):
    data = sent([(0, None, bytes(8 << 20), [])], form)
    tracemalloc.start()
    try:
        assert code_for(data, 100_000) == KafkaCode.MESSAGE_TOO_LARGE
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("form", FORMS)
def test_a_truncated_body_is_refused(form):
    codec, body = compressed_forms(plain_records(UNUSUAL[:2] + UNUSUAL[3:4]))[form]
    codes = {code_for(kafka_batch(body[:end], 3, -1, codec)) for end in range(len(body))}
    assert codes == {KafkaCode.INVALID_RECORD}


def test_damage_is_found_before_anything_is_decoded():
    data = sent(UNUSUAL[:2])
    for at in range(17, len(data)):
        with pytest.raises(KafkaRefused, match="checksum"):
            parse_header(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
    for other in (*(data[:end] for end in range(len(data))), data + data):
        with pytest.raises(KafkaRefused):
            parse_header(other)


@pytest.mark.parametrize(
    "record",
    [
        b"\0\0\0" + varint(2**63 - 1),
        b"\0\0\0\1" + varint(2**63 - 60),
        b"\0\0\0\1\1" + varint(2**62),
        b"\0\0\0\1\1\2\1\1",  # The header's name is null.
        b"\0\0\0\1\1\2\2\xff\1",  # The header's name is not UTF-8.
        b"\0\0\2\1\1\0",  # The first offset is 1.
    ],
)
def test_a_malformed_record_is_refused(record):
    assert code_for(kafka_batch(varint(len(record)) + record, 1)) == KafkaCode.INVALID_RECORD


@pytest.mark.parametrize("end", [b"\x80", b"\1\1\2", b"\1\1\4\0", b"\1\1\4\0\1"])
def test_the_compiled_reader_stops_in_the_guard(end):
    assert len(READER_GUARD) >= 20
    with pytest.raises(KafkaRefused, match="Out of double range"):
        stored(kafka_batch(b"\x20\0\0\0" + end, 1))


def test_a_million_empty_headers_are_refused_before_they_are_read():
    record = b"\0\0\0\1\1" + varint(1_000_000) + b"\0\1" * 1_000_000
    tracemalloc.start()
    try:
        for length in (len(record), 5):
            data = kafka_batch(varint(length) + record, 1)
            assert code_for(data, 4 << 20) == KafkaCode.INVALID_RECORD
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_typed_headers_become_text():
    headers = [
        pb.Header(name="n", value=struct.pack(">q", -42), type=pb.HEADER_TYPE_INT64),
        pb.Header(name="d", value=struct.pack(">d", 0.5), type=pb.HEADER_TYPE_DOUBLE),
        pb.Header(name="b", value=b"\1", type=pb.HEADER_TYPE_BOOL),
        pb.Header(name="t", value=struct.pack(">q", NOW_MS), type=pb.HEADER_TYPE_TIMESTAMP_MS),
        pb.Header(name="s", value=b"text", type=pb.HEADER_TYPE_STRING),
        pb.Header(name="null", type=pb.HEADER_TYPE_INT64),
    ]
    batch = encode_batch([pb.Record(headers=headers, protocol_data=b"\x02\xff")])
    ((timestamp_ms, _, _, received),) = read_back(fetched(batch, 1)).values()
    assert timestamp_ms == 7, "a record without a timestamp has its append time"
    values = [b"-42", b"0.5", b"true", b"%d" % NOW_MS, b"text", None]
    assert received == list(zip(["n", "d", "b", "t", "s", "null"], values, strict=True))


@pytest.mark.parametrize("headers", [[], [pb.Header(name="a")]])
def test_gaps_keep_their_offsets(headers):
    records = pb.RecordList(records=[pb.Record(value=b"v", headers=headers)] * 3)
    batch = pb.RecordBatch(record_count=3, records=records, offset_deltas=[1, 2, 6])
    delivery = Delivery(base_offset=100, next_offset=110, batch=batch.SerializeToString())
    data = b"".join(encode_steps(delivery))
    assert list(read_back(data)) == [101, 102, 106]
    assert [one.next_offset for one in MemoryRecords(data)] == [110]


@pytest.mark.parametrize("end", [6, 2**40])
def test_a_gap_ends_with_an_abort_marker(end):
    (batch,) = MemoryRecords(gap_marker(end))
    assert batch.validate_crc()
    assert (batch.is_control_batch, batch.is_transactional, batch.next_offset) == (True, True, end)
    assert [(record.offset, record.abort) for record in batch] == [(end - 1, True)]


@pytest.mark.parametrize("form", FORMS)
def test_decompression_takes_steps_and_ends_at_its_limit(form):
    body = Random(1).randbytes(200_000).hex().encode()
    codec, data = compressed_forms(body)[form]
    parts = list(decompress(codec, memoryview(data), len(body)))
    assert b"".join(parts) == body
    assert len(parts) > 2 or form in ("none", "raw snappy", "lz4")
    with pytest.raises(BatchRefused, match="exceeds"):
        list(decompress(codec, memoryview(data), len(body) - 1))


@pytest.mark.parametrize("form", ["gzip", "lz4", "zstd"])
def test_endless_empty_frames_are_refused(form):
    codec, frame = compressed_forms(b"")[form]
    with pytest.raises(BatchRefused, match="too many"):
        list(decompress(codec, memoryview(frame * 100_000), 1 << 20))


def test_many_headers_take_several_steps_in_both_directions():
    records = [(NOW_MS, None, b"v", [("", b"\x12" * 30)] * 3_000)] * 4
    data = sent(records, "zstd")
    assert len(list(KafkaBatchDecoder(data, parse_header(data)).steps(1 << 20))) > 4
    assert round_trip(records, "zstd") == records
    assert len(list(MemoryRecords(fetched(stored(data), len(records))))) == 4


def test_details_with_more_fields_than_a_producer_can_cause_are_ignored():
    record = pb.Record(value=b"v", protocol_data=b"\x02" + b"\x12\x00" * 100_000)
    assert read_back(fetched(encode_batch([record]), 1)) == {0: (7, None, b"v", [])}
