"""Sends gRPC requests whose bytes an input has composed itself."""

from __future__ import annotations

import grpc.aio
import zstandard

from bench.worst_input.probed_node import ProbedNode
from quorumq.v1.records_pb2 import CODEC_ZSTD, RecordBatch

_OPTIONS = (("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1))


def field(number: int, value: bytes) -> bytes:
    """Encodes a length-delimited protobuf field with a number below 16."""
    length = RecordBatch(record_count=len(value)).SerializeToString()[1:] or b"\0"
    return bytes([number << 3 | 2]) + length + value


def batch(body: bytes, count: int, *, is_compressed: bool = True) -> bytes:
    """Returns a RecordBatch around an encoded RecordList."""
    if not is_compressed:
        return RecordBatch(record_count=count).SerializeToString() + field(4, body)
    return RecordBatch(
        record_count=count,
        compressed=zstandard.compress(body),
        codec=CODEC_ZSTD,
        uncompressed_bytes=len(body),
    ).SerializeToString()


def channel_to(node: ProbedNode) -> grpc.aio.Channel:
    return grpc.aio.insecure_channel(node.endpoint("grpc"), _OPTIONS)


def method_of(
    channel: grpc.aio.Channel, name: str
) -> grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]:
    return channel.unary_unary(f"/quorumq.v1.{name}")


async def call(node: ProbedNode, method: str, request: bytes, expected: str = "OK") -> str:
    """Calls a unary method such as `MessagingService/Ack`. Its outcome must contain `expected`."""
    async with channel_to(node) as channel:
        try:
            await method_of(channel, method)(request, timeout=120)
            outcome = "OK"
        except grpc.aio.AioRpcError as error:
            outcome = f"{error.code().name} {error.details()}"
    assert expected in outcome, outcome
    return outcome


async def produce(
    node: ProbedNode, topic: str, data: bytes, expected: str = "OK", *, is_keyed: bool = False
) -> str:
    request = field(1, topic.encode()) + (b"" if is_keyed else b"\x18\x00") + field(4, data)
    return await call(node, "MessagingService/Produce", request, expected)
