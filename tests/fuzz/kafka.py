"""Fuzzes Kafka's request parser, and the conversion of record batches in both directions."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import cramjam
import zstandard
from aiokafka.codec import lz4_encode
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from google.protobuf.message import DecodeError
from kafka.protocol import admin, consumer, metadata, producer, sasl
from kafka.record.memory_records import MemoryRecords

from node.api.records import encode_batch
from node.base.records.compression import as_sent, decompressed, decompressed_bytes
from node.base.records.ingest import BatchLimits, BatchRefused, ingest
from node.base.records.kafka_batches import kafka_append
from node.base.records.kafka_codecs import KafkaCodec, decompress
from node.base.records.parts import BatchPart
from node.partition.commands import Append
from node.protocols.kafka.batches.batch_decoder import KafkaBatchDecoder
from node.protocols.kafka.batches.batch_encoder import encode_steps, unchanged_parts
from node.protocols.kafka.batches.batch_format import (
    CODEC_MASK,
    HEADER_BYTES,
    KafkaBatchHeader,
    framed,
    parse_header,
)
from node.protocols.kafka.codec import long_body, parse_request
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.kafka.request_check import MalformedRequest
from node.protocols.kafka.routes import KafkaRoute
from node.v1.wire_pb2 import Delivery
from quorumq.v1.records_pb2 import HEADER_TYPE_DOUBLE, Header, Record, RecordBatch
from tests.fuzz.librdkafka import PlainRecord, read_with_librdkafka
from tests.fuzz.target import FuzzTarget

LIMITS = BatchLimits(4 << 20, 4 << 20)
_TIGHT_LIMITS = BatchLimits(300, 400)
_SHORT_HEADER = struct.Struct(">BBq")  # attributes, record count, base timestamp
_RECORDS: list[PlainRecord] = [
    (1_700_000_000_000, b"key", b"value" * 30, []),
    (-1, None, None, [("a", b"1"), ("", None), ("quorumq-b", b""), ("a", b"2")]),
    (5, b"", b"", [("ü", b"\xff")]),
]
# These are stored as they arrive.
_ORDINARY_RECORDS: list[PlainRecord] = [_RECORDS[0], (9, None, None, [("a", None)]), _RECORDS[2]]
_REQUESTS = (
    *(producer.ProduceRequest, producer.InitProducerIdRequest, consumer.FetchRequest),
    *(consumer.ListOffsetsRequest, consumer.JoinGroupRequest, consumer.SyncGroupRequest),
    *(consumer.HeartbeatRequest, consumer.LeaveGroupRequest, consumer.OffsetCommitRequest),
    *(consumer.OffsetFetchRequest, metadata.MetadataRequest, metadata.FindCoordinatorRequest),
    *(metadata.ApiVersionsRequest, sasl.SaslHandshakeRequest, sasl.SaslAuthenticateRequest),
    *(admin.CreateTopicsRequest, admin.DeleteTopicsRequest, admin.DeleteRecordsRequest),
    *(admin.DescribeConfigsRequest, admin.IncrementalAlterConfigsRequest),
    *(admin.CreatePartitionsRequest, admin.DescribeGroupsRequest, admin.ListGroupsRequest),
    *(admin.CreateAclsRequest, admin.DeleteAclsRequest, admin.AlterUserScramCredentialsRequest),
)


def plain_records(records: Sequence[PlainRecord]) -> bytes:
    """Returns the uncompressed body of a batch whose base timestamp is the first record's."""
    builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 40)
    for offset, (timestamp_ms, key, value, headers) in enumerate(records):
        builder.append(offset, timestamp_ms - records[0][0], key, value, headers)
    return bytes(builder.build()[HEADER_BYTES:])


def xerial(body: bytes, block_bytes: int = 32 << 10) -> bytes:
    """Compresses with snappy in the framing of Java's library."""
    cuts = range(0, len(body), block_bytes)
    blocks = [bytes(cramjam.snappy.compress_raw(body[at : at + block_bytes])) for at in cuts]
    sized = b"".join(len(block).to_bytes(4) + block for block in blocks)
    return b"\x82SNAPPY\x00" + struct.pack(">ii", 1, 1) + sized


def compressed_forms(body: bytes) -> dict[str, tuple[int, bytes]]:
    """Returns the codec and the data of each form that clients send."""
    streaming = zstandard.ZstdCompressor().compressobj()
    return {
        "none": (KafkaCodec.NONE, body),
        "gzip": (KafkaCodec.GZIP, gzip.compress(body, 1, mtime=0)),
        "raw snappy": (KafkaCodec.SNAPPY, bytes(cramjam.snappy.compress_raw(body))),
        "framed snappy": (KafkaCodec.SNAPPY, xerial(body)),
        "lz4": (KafkaCodec.LZ4, bytes(lz4_encode(body, level=0))),
        "zstd": (KafkaCodec.ZSTD, zstandard.compress(body)),
        "zstd stream": (KafkaCodec.ZSTD, streaming.compress(body) + streaming.flush()),
    }


def kafka_batch(body: bytes, count: int, base_timestamp_ms: int = 0, attributes: int = 0) -> bytes:
    header = KafkaBatchHeader(attributes, count - 1, base_timestamp_ms, 0, record_count=count)
    return framed(0, header, body)


def stored(
    data: bytes, bytes_max: int = LIMITS.batch_bytes_max, *, keeps_times: bool = True
) -> bytes:
    """Returns what a node stores for a Kafka batch that it transcodes. Raises KafkaRefused."""
    decoder = KafkaBatchDecoder(data, parse_header(data), keeps_times=keeps_times)
    for _ in decoder.steps(bytes_max):
        pass
    return decoder.batch


def unchanged(
    data: bytes, limits: BatchLimits = LIMITS, *, keeps_times: bool = True
) -> Append | None:
    """Returns the command that stores a batch as it arrived, or None if it is transcoded or
    refused."""
    with suppress(KafkaRefused):
        decoder = KafkaBatchDecoder(data, parse_header(data), keeps_times=keeps_times)
        for _ in decoder.steps(limits.batch_bytes_max, limits):
            pass
        if decoder.unchanged is not None:
            return decoder.unchanged[0]
    return None


def fetched(batch: bytes, count: int) -> bytes:
    delivery = Delivery(next_offset=count, append_time_ms=7, batch=decompressed(batch))
    return b"".join(encode_steps(delivery))


def read_back(data: bytes) -> dict[int, PlainRecord]:
    """Reads batches with kafka-python, which shares no code with the node's reader and builder."""
    records: dict[int, PlainRecord] = {}
    for batch in MemoryRecords(data):
        header = parse_header(bytes(8) + data[8 : batch.size_in_bytes])
        # kafka-python would need further libraries for snappy and lz4.
        body = memoryview(data)[HEADER_BYTES : batch.size_in_bytes]
        body = memoryview(b"".join(decompress(header.attributes & CODEC_MASK, body, 1 << 30)))
        (plain,) = MemoryRecords(framed(batch.base_offset, header._replace(attributes=0), body))
        data = data[batch.size_in_bytes :]
        for one in () if batch.is_control_batch else plain:
            records[one.offset] = one.timestamp, one.key, one.value, list(one.headers)
    return records


def check_unchanged(data: bytes, limits: BatchLimits = LIMITS, *, keeps_times: bool = True) -> bool:
    """Returns whether a batch is stored as it arrived. Then transcoding must accept it too, and no
    reader may see a difference, not even librdkafka."""
    if (append := unchanged(data, limits, keeps_times=keeps_times)) is None:
        return False
    batch = bytes(append.batch)
    transcoded = stored(data, limits.batch_bytes_max, keeps_times=keeps_times)
    expected, _ = ingest(transcoded, limits, has_producer=False)
    for name in ("record_count", "created_count", "created_min_ms", "created_max_ms"):
        assert getattr(append, name) == getattr(expected, name), name
    received = as_sent(batch, accepts_zstd=True)
    assert RecordBatch.FromString(received).codec == RecordBatch.FromString(transcoded).codec
    assert decompressed(batch) == decompressed(received) == decompressed(transcoded)
    assert len(decompressed(batch)) <= decompressed_bytes(batch)
    part = BatchPart(0, append.record_count, 7, batch)
    returned = b"".join(unchanged_parts(part, allows_zstd=True) or ())
    assert returned[HEADER_BYTES:] == data[HEADER_BYTES:]
    if keeps_times:
        records = read_back(fetched(transcoded, append.record_count))
        assert read_back(returned) == records
        assert read_with_librdkafka(returned, len(records)) == list(map(_in_c, records.values()))
    return True


def _in_c(record: PlainRecord) -> PlainRecord:
    """librdkafka returns the name of a header as a C string, which ends at its first zero byte."""
    timestamp_ms, key, value, headers = record
    return timestamp_ms, key, value, [(name.partition("\0")[0], data) for name, data in headers]


def check_batch(data: bytes) -> bool:
    """The input is a short header and a body. The checksum is added, or nothing would pass it."""
    if len(data) < _SHORT_HEADER.size:
        return False
    attributes, count, timestamp_ms = _SHORT_HEADER.unpack_from(data)
    sent = kafka_batch(data[_SHORT_HEADER.size :], count, timestamp_ms, attributes)
    check_unchanged(sent, _TIGHT_LIMITS)
    check_unchanged(sent, keeps_times=False)
    check_unchanged(sent)
    try:
        batch = stored(sent, 1 << 20)
    except KafkaRefused:
        return False
    assert ingest(batch, LIMITS, has_producer=False)[0].record_count == count
    returned = fetched(batch, count)
    records = read_back(returned)
    assert list(records) == list(range(count))
    returned_again = fetched(stored(returned), count)
    if attributes & CODEC_MASK == KafkaCodec.GZIP:  # Its header holds the present time.
        assert read_back(returned_again) == records
    else:
        assert returned_again == returned
    # A varint can have several encodings, but the shortest one must come back unchanged.
    if not attributes & CODEC_MASK and plain_records(list(records.values())) == sent[HEADER_BYTES:]:
        assert returned[HEADER_BYTES:] == sent[HEADER_BYTES:]
        assert records[0][0] == timestamp_ms
    return True


def check_forged(data: bytes) -> bool:
    """A client may claim the stored encoding for any bytes, which are then decompressed."""
    try:
        RecordBatch.FromString(decompressed(bytes(kafka_append(data, 1, 1).batch)))
    except BatchRefused:
        return False
    return True


def check_record(data: bytes) -> bool:
    """Whatever a native producer can store must become a valid Kafka record."""
    try:
        record = Record.FromString(data)
        batch = encode_batch([record, record])
        ingest(batch, LIMITS, has_producer=False)
    except DecodeError, BatchRefused:
        return False
    first, second = read_back(fetched(batch, 2)).values()
    assert first == second
    assert first[1] == (record.key if record.HasField("key") else None)
    assert first[2] == (record.value if record.HasField("value") else None)
    return True


async def _no_handler(_call: Any, _request: Any) -> None:
    raise AssertionError("requests are only parsed")


_ROUTES = {
    kind.API_KEY: KafkaRoute(kind, kind.min_version, kind.max_version, _no_handler)
    for kind in _REQUESTS
}


def check_request(data: bytes) -> bool:
    try:
        if (request := parse_request(data, _ROUTES)).is_long:
            list(long_body(request))
    except MalformedRequest:
        return False
    return True


def _batch_seeds() -> list[bytes]:
    head = len(_RECORDS), _RECORDS[0][0]
    bodies = map(plain_records, (_RECORDS, _ORDINARY_RECORDS))
    forms = [form for body in bodies for form in compressed_forms(body).values()]
    return [_SHORT_HEADER.pack(codec, *head) + body for codec, body in forms]


def _forged_seeds() -> list[bytes]:
    forms = compressed_forms(plain_records(_RECORDS)).values()
    return [kafka_batch(body, len(_RECORDS), _RECORDS[0][0], codec) for codec, body in forms]


def _record_seeds() -> list[bytes]:
    typed = Header(name="a", value=struct.pack(">d", 0.5), type=HEADER_TYPE_DOUBLE)
    details = b"\x02\x08\x01\x12\x05\x08\x01\x12\x01x"
    records = Record(key=b"k", value=b"v", timestamp_ms=1), Record(headers=[typed])
    return [one.SerializeToString() for one in (*records, Record(protocol_data=details))]


def _populated(kind: Any) -> Any:
    """Returns a message with one element in each array of structures."""
    fields = {
        name: [_populated(field.data_class)]
        for name, field in kind.fields.items()
        if field.is_struct_array()
    }
    if "topic_names" in kind.fields:
        fields["topic_names"] = ["orders"]
    return kind(**fields)


def _request_seeds() -> list[bytes]:
    seeds = []
    for kind in _REQUESTS:
        for version in (kind.min_version, kind.max_version):
            request = _populated(kind)
            request.API_VERSION = version
            request.with_header(correlation_id=1, client_id="fuzz")
            seeds.append(bytes(request.encode(header=True)))
    return seeds


BATCH = FuzzTarget(check_batch, _batch_seeds, words=(b"\xfe" + b"\xff" * 8 + b"\x01", b"quorumq-"))
FORGED = FuzzTarget(check_forged, _forged_seeds)
RECORD = FuzzTarget(check_record, _record_seeds, is_protobuf=True)
REQUEST = FuzzTarget(
    check_request, _request_seeds, words=(b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff")
)
