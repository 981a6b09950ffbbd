"""Inputs for the Kafka port. Requests are built from kafka-python's schemas."""

from __future__ import annotations

import asyncio
import gzip
import random
import struct
from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Any

import cramjam
import google_crc32c
import zstandard
from kafka.protocol.api_header import ResponseClassRegistry
from kafka.protocol.api_message import ApiMessage

from bench.worst_input import grpc_calls
from bench.worst_input.probed_node import ProbedNode, Stream
from quorumq.v1.records_pb2 import HEADER_TYPE_DOUBLE, Header, Record

_ELEMENTS = 49_990
_NAMES = 10_000
_BATCH_BYTES = (16 << 20) - 4_096
_GZIP, _SNAPPY, _LZ4, _ZSTD = 1, 2, 3, 4
_MODULES = ("admin", "consumer", "consumer.group", "metadata", "producer")
_REQUESTS: dict[str, Any] = {
    name.removesuffix("Request"): kind
    for module in _MODULES
    for name, kind in vars(import_module(f"kafka.protocol.{module}")).items()
    if name.endswith("Request") and isinstance(kind, type) and issubclass(kind, ApiMessage)
}
# Fields that need a value for a request to get past its first check.
_VALID = {
    "acks": -1,
    "resource_type": 2,
    "generation_id": -1,
    "generation_id_or_member_epoch": -1,
    "session_timeout_ms": 6_000,
    "protocol_type": "consumer",
    "group_instance_id": None,
    "member_id": "",
    "topic_id": None,
}


def _built(kind: Any, **fields: Any) -> Any:
    """Takes dictionaries for nested structures."""
    for name, value in fields.items():
        if kind.fields[name].is_struct_array() and value is not None:
            inner = kind.fields[name].data_class
            fields[name] = [_built(inner, **one) for one in value]
    return kind(**fields)


async def _send(stream: Stream, api: str, version: int, **fields: Any) -> tuple[Any, bytes]:
    """Returns the class of the response and its bytes, which are empty if the node has closed."""
    request = _built(_REQUESTS[api], **fields)
    request.API_VERSION = version
    request.with_header(correlation_id=1, client_id="worst")
    reader, writer = stream
    writer.write(request.encode(header=True, framed=True))
    kind = ResponseClassRegistry.get_response_class(request.header)
    try:
        return kind, await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
    except asyncio.IncompleteReadError, ConnectionError:
        return kind, b""


async def _call(stream: Stream, api: str, version: int, **fields: Any) -> Any:
    kind, data = await _send(stream, api, version, **fields)
    return kind.decode(data, header=True)


async def _topic(node: ProbedNode, name: str, partitions: int = 1) -> Stream:
    stream = await node.connect("kafka")
    configs = [{"name": "max.message.bytes", "value": str(16 << 20)}]
    topic = {"name": name, "num_partitions": partitions, "replication_factor": 1}
    topics = [{**topic, "configs": configs}]
    response = await _call(stream, "CreateTopics", 7, topics=topics, timeout_ms=60_000)
    assert response.topics[0].error_code == 0, response
    return stream


def _array_paths(struct: Any, version: int) -> Iterator[tuple[str, ...]]:
    for field in struct.untagged_fields(version):
        if field.is_array():
            yield (field.name,)
        if field.is_struct_array():
            yield from ((field.name, *rest) for rest in _array_paths(field, version))


def _filled(
    struct: Any, version: int, path: Sequence[str], count: int, topic: str, n: int = 0
) -> dict[str, Any]:
    """Returns fields in which the array at `path` has `count` different elements."""

    def simple(field: Any, n: int) -> Any:
        is_number = field.type_str == "int32" and not field.name.endswith("_ms")
        return (
            f"{topic}{n or ''}" if field.type_str == "string" else n if is_number else field.default
        )

    fields = {}
    for field in struct.untagged_fields(version):
        if not field.is_array():
            fields[field.name] = _VALID.get(field.name, simple(field, n))
        elif path and field.name == path[0]:
            numbers = range(count if len(path) == 1 else 1)
            fields[field.name] = [
                _filled(field, version, path[1:], count, topic, n)
                if field.is_struct_array()
                else simple(field.array_of, n)
                for n in numbers
            ]
    return fields


async def _longest_arrays(node: ProbedNode, *apis: str) -> str:
    """Sends the latest version of each request, once for each of its arrays."""
    stream, topic, sizes = await node.connect("kafka"), f"wide-{apis[0]}", []
    served = (await _call(await _topic(node, topic), "ApiVersions", 0)).api_keys
    for api in apis:
        kind, count = (
            _REQUESTS[api],
            _NAMES if api in ("Metadata", "DescribeConfigs") else _ELEMENTS,
        )
        (version,) = (one.max_version for one in served if one.api_key == kind.API_KEY)
        for path in _array_paths(kind._struct, version):
            fields = _filled(kind._struct, version, path, count, topic)
            sizes.append(len((await _send(stream, api, version, **fields))[1]))
    assert all(sizes), sizes
    return f"{len(sizes)} responses of up to {max(sizes)} bytes"


async def wide_record_requests(node: ProbedNode) -> str:
    return await _longest_arrays(node, "Produce", "Fetch", "ListOffsets")


async def wide_group_requests(node: ProbedNode) -> str:
    return await _longest_arrays(node, "OffsetCommit", "OffsetFetch", "DescribeGroups", "SyncGroup")


async def wide_topic_requests(node: ProbedNode) -> str:
    return await _longest_arrays(node, "Metadata", "CreateTopics", "DescribeConfigs")


async def configs_of_one_topic_many_times(node: ProbedNode) -> str:
    stream = await _topic(node, "configs")
    resources = [{"resource_type": 2, "resource_name": "configs", "configuration_keys": None}]
    fields = {"include_synonyms": True, "include_documentation": True}
    _, data = await _send(stream, "DescribeConfigs", 4, resources=resources * _NAMES, **fields)
    assert data
    return f"{len(data)} bytes"


async def member_with_most_topics(node: ProbedNode) -> str:
    def metadata(protocol: int) -> bytes:
        names = (b"_%d-%d" % (protocol, n) + b"x" * 170 for n in range(1_001))
        return struct.pack(">hi", 0, 1_001) + b"".join(len(n).to_bytes(2) + n for n in names)

    protocols = [{"name": f"p{n}", "metadata": metadata(n)} for n in range(32)]
    fields = {"group_id": "many", "session_timeout_ms": 6_000, "protocol_type": "consumer"}
    stream = await node.connect("kafka")
    response = await _call(stream, "JoinGroup", 3, member_id="", protocols=protocols, **fields)
    assert response.error_code == 44, response
    return "POLICY_VIOLATION"


async def assignments_of_most_topics(node: ProbedNode) -> str:
    data = struct.pack(">hi", 0, 1_000) + b"\0\x02_a\0\0\0\0" * 1_000
    assignments = [{"member_id": str(n), "assignment": data} for n in range(130)]
    stream = await node.connect("kafka")
    response = await _call(stream, "SyncGroup", 3, group_id="many", assignments=assignments)
    assert response.error_code == 25, response
    return "UNKNOWN_MEMBER_ID"


async def tagged_fields_before_login(node: ProbedNode) -> str:
    tags = b"\x80\x7d" + b"\x05\x00" * 16_000
    frame = struct.pack(">hhih", 18, 3, 1, 0) + b"\0\x02a\x02a" + tags
    streams = [await node.connect("kafka") for _ in range(50)]
    for _, writer in streams:
        writer.write(len(frame).to_bytes(4) + frame)
    assert not any([await reader.read() for reader, _ in streams])
    return "closed"


def _varint(number: int) -> bytes:
    encoded, number = bytearray(), number << 1 ^ number >> 63
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def _records(count: int, value: bytes = b"", header: bytes = b"", headers: int = 0) -> bytes:
    rest = b"\x01" + _varint(len(value)) + value + _varint(headers)
    rest += (_varint(len(header)) + header + b"\x01") * headers
    records = (b"\0" + _varint(n) + _varint(n) + rest for n in range(count))
    return b"".join(_varint(len(record)) + record for record in records)


async def _round_trip(
    node: ProbedNode, name: str, body: bytes, count: int, codec: int = 0, code: int = 0
) -> str:
    """Produces a batch and, if the node stores it, fetches it."""
    checked = struct.pack(">hiqqqhii", codec, count - 1, 1, count, -1, -1, -1, count) + body
    batch = struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, google_crc32c.value(checked))
    topics = [{"name": name, "partition_data": [{"index": 0, "records": batch + checked}]}]
    stream = await _topic(node, name)
    response = await _call(stream, "Produce", 9, acks=-1, timeout_ms=10_000, topic_data=topics)
    (result,) = response.responses[0].partition_responses
    assert result.error_code == code, result
    return str(result.error_message) if code else await _fetch(stream, name)


async def _fetch(stream: Stream, name: str) -> str:
    topics = [{"topic": name, "partitions": [{"partition_max_bytes": 1 << 20}]}]
    response = await _call(stream, "Fetch", 12, min_bytes=1, max_wait_ms=5_000, topics=topics)
    (result,) = response.responses[0].partitions
    assert result.records, result
    return f"fetched {len(result.records)} bytes"


def _noise(size: int) -> bytes:
    """Returns bytes that compress to a half, which is slow in both directions."""
    return random.Random(1).randbytes(size // 2).hex().encode()


async def most_records_and_headers(node: ProbedNode) -> str:
    return await _round_trip(node, "most", _records(100_000, b"v" * 100, b"h", 3), 100_000)


async def hidden_headers(node: ProbedNode) -> str:
    body = zstandard.compress(_records(30, headers=10_000))
    return await _round_trip(node, "hidden", body, 30, _ZSTD)


async def largest_gzip_batch(node: ProbedNode) -> str:
    body = gzip.compress(_records(16, _noise(1_040_000)), 1)
    return await _round_trip(node, "gzip", body, 16, _GZIP)


async def largest_gzip_record(node: ProbedNode) -> str:
    body = gzip.compress(_records(1, _noise(_BATCH_BYTES)), 1)
    return await _round_trip(node, "gzip-record", body, 1, _GZIP)


async def empty_gzip_blocks(node: ProbedNode) -> str:
    """Each block has only Huffman tables, which the decompressor must build."""
    block_pair = bytes.fromhex("04c0810800000000207feb43001c880000000000f2b73e")
    body = gzip.compress(b"")[:10] + block_pair * (_BATCH_BYTES // len(block_pair))
    return await _round_trip(node, "gzip-blocks", body, 1, _GZIP, code=87)


async def largest_lz4_batch(node: ProbedNode) -> str:
    body = bytes(cramjam.lz4.compress(_records(16, b"abc" * 340_000)))
    return await _round_trip(node, "lz4", body, 16, _LZ4)


async def empty_lz4_frames(node: ProbedNode) -> str:
    frame = bytes(cramjam.lz4.compress(b""))
    body = frame * (_BATCH_BYTES // len(frame))
    return await _round_trip(node, "lz4-frames", body, 1, _LZ4, code=87)


async def empty_zstd_frames(node: ProbedNode) -> str:
    frame = zstandard.compress(b"")
    body = frame * (_BATCH_BYTES // len(frame))
    return await _round_trip(node, "zstd-frames", body, 1, _ZSTD, code=87)


async def largest_snappy_batch(node: ProbedNode) -> str:
    body = bytes(cramjam.snappy.compress_raw(_records(16, _noise(1_040_000))))
    return await _round_trip(node, "snappy", body, 16, _SNAPPY)


async def many_batches_that_expand(node: ProbedNode) -> str:
    """Each is refused only after 16 MiB have been decompressed."""
    checked = struct.pack(">hiqqqhii", _ZSTD, 0, 1, 1, -1, -1, -1, 1)
    checked += zstandard.compress(bytes(17 << 20))
    batch = struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, google_crc32c.value(checked))
    topics = [{"name": "bombs", "partition_data": [{"index": 0, "records": batch + checked}] * 200}]
    stream = await _topic(node, "bombs")
    response = await _call(stream, "Produce", 9, acks=-1, timeout_ms=10_000, topic_data=topics)
    assert response.responses[0].partition_responses[0].error_code == 10
    return "MESSAGE_TOO_LARGE"


async def _native(node: ProbedNode, name: str, record: bytes, count: int = 1) -> str:
    """Stores copies of an encoded record through gRPC, and fetches them."""
    stream, body = await _topic(node, name), grpc_calls.field(1, record) * count
    await grpc_calls.produce(node, name, grpc_calls.batch(body, count))
    await node.longest_hold()  # Other inputs measure the way in.
    return await _fetch(stream, name)


async def native_record_with_forged_details(node: ProbedNode) -> str:
    details = b"\x02" + b"\x12\x00" * (_BATCH_BYTES // 2)
    return await _native(node, "forged", grpc_calls.field(12, details))


async def native_records_with_forged_details(node: ProbedNode) -> str:
    details = b"\x02" + b"\x18\x00" * 80
    return await _native(node, "forged-many", grpc_calls.field(12, details), 100_000)


async def native_typed_headers(node: ProbedNode) -> str:
    header = Header(name="h", value=struct.pack(">d", 0.1), type=HEADER_TYPE_DOUBLE)
    return await _native(node, "typed", Record(headers=[header] * 3).SerializeToString(), 100_000)


async def native_text_headers(node: ProbedNode) -> str:
    record = Record(value=bytes(140), headers=[Header(name="h", value=b"v")])
    return await _native(node, "text", record.SerializeToString(), 100_000)
