"""Batches for topics that allow the largest records, and their way back to a reader."""

from __future__ import annotations

from bench.worst_input.grpc_calls import batch, field, produce
from bench.worst_input.probed_node import ProbedNode

_BYTES = (16 << 20) - 1_000
_PAIRS = _BYTES // 2
_HEADER = field(4, field(1, b"h"))


async def _send(
    node: ProbedNode, name: str, data: bytes, expected: str = "OK", *, partitions: int = 1
) -> str:
    """With several partitions, the request names none."""
    async with node.client() as client:
        await client.admin.create_topic(
            name, partitions=partitions, record_bytes_max=16 << 20, batch_bytes_max=16 << 20
        )
        await client.admin.create_subscription(name, "queue", kind="queue")
    return await produce(node, name, data, expected, is_keyed=partitions > 1)


async def empty_records(node: ProbedNode) -> str:
    return await _send(node, "empty", batch(b"\x0a\x00" * _PAIRS, 1), "INVALID_ARGUMENT")


async def empty_records_uncompressed(node: ProbedNode) -> str:
    data = batch(b"\x0a\x00" * _PAIRS, 1, is_compressed=False)
    return await _send(node, "empty-plain", data, "INVALID_ARGUMENT")


async def empty_records_without_partition(node: ProbedNode) -> str:
    data = batch(b"\x0a\x00" * _PAIRS, 1)
    return await _send(node, "empty-keyed", data, "INVALID_ARGUMENT", partitions=2)


async def empty_headers(node: ProbedNode) -> str:
    return await _send(node, "headers", batch(field(1, b"\x22\x00" * _PAIRS), 1), "headers")


async def empty_headers_without_partition(node: ProbedNode) -> str:
    data = batch(field(1, b"\x22\x00" * _PAIRS), 1)
    return await _send(node, "headers-keyed", data, "headers", partitions=2)


async def packed_timestamps(node: ProbedNode) -> str:
    data = batch(field(1, field(3, bytes(_BYTES))), 1)
    return await _send(node, "timestamps", data, "INVALID_ARGUMENT")


async def packed_offset_deltas(node: ProbedNode) -> str:
    data = batch(field(1, b""), 1) + field(9, bytes(_BYTES))
    return await _send(node, "deltas", data, "INVALID_ARGUMENT")


async def unknown_fields(node: ProbedNode) -> str:
    return await _send(node, "unknown", batch(field(1, b"\x78\x00" * _PAIRS), 1), "INVALID_ARG")


async def repeated_values(node: ProbedNode) -> str:
    return await _send(node, "values", batch(field(1, b"\x12\x00" * _PAIRS), 1), "")


async def repeated_header_names(node: ProbedNode) -> str:
    data = batch(field(1, field(4, b"\x0a\x01h" * (_BYTES // 3))), 1)
    return await _send(node, "names", data, "")


async def largest_record(node: ProbedNode) -> str:
    data = batch(field(1, field(2, bytes(_BYTES))), 1, is_compressed=False)
    return await _send(node, "largest", data)


async def largest_record_with_priority_and_id(node: ProbedNode) -> str:
    record = field(2, bytes(_BYTES)) + field(6, b"id") + b"\x38\x01"
    return await _send(node, "largest-scheduled", batch(field(1, record), 1))


async def most_headers(node: ProbedNode) -> str:
    record = field(1, field(4, field(1, b"h" * 51)) * 1_000)
    return await _send(node, "most-headers", batch(record * 300, 300))


async def most_records(node: ProbedNode) -> str:
    records = (
        field(1, field(2, bytes(50)) + _HEADER * 3 + field(5, b"s" * 30) + field(6, b"%60d" % n))
        for n in range(100_000)
    )
    return await _send(node, "most-records", batch(b"".join(records), 100_000))


async def most_scheduled_records(node: ProbedNode) -> str:
    record = field(1, field(2, bytes(250)) + _HEADER * 6 + b"\x38\x01\x48\x01\x58\xff\xff\x7f")
    return await _send(node, "scheduled", batch(record * 50_000, 50_000))


async def most_keys(node: ProbedNode) -> str:
    records = (field(1, field(1, b"%1400d" % n) + _HEADER * 30) for n in range(10_000))
    return await _send(node, "keys", batch(b"".join(records), 10_000), partitions=16)
