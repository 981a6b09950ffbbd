"""Requests of the gRPC API, other than the batches of `records`."""

from __future__ import annotations

import asyncio

import grpc.aio

from bench.worst_input.grpc_calls import batch, call, channel_to, field, method_of
from bench.worst_input.probed_node import ProbedNode
from quorumq.v1 import admin_pb2, messaging_pb2, routing_pb2
from quorumq.v1.records_pb2 import Header, Record

_PAIRS = (1 << 20) - 100  # A request without records has at most 2 MiB.
_PUBLISH = "RoutingService/Publish"


async def _topic(node: ProbedNode, name: str) -> None:
    async with node.client() as client:
        await client.admin.create_topic(name)
        await client.admin.create_subscription(name, "queue", kind="queue")


async def empty_elements_before_login(node: ProbedNode) -> str:
    return await call(node, _PUBLISH, b"\x1a\x00" * _PAIRS, " ")


async def many_callers_before_login(node: ProbedNode) -> str:
    calls = (call(node, _PUBLISH, b"\x1a\x00" * _PAIRS, " ") for _ in range(20))
    return (await asyncio.gather(*calls))[0]


async def large_requests_before_login(node: ProbedNode) -> str:
    request = field(4, bytes(20 << 20))
    calls = (call(node, "MessagingService/Produce", request, "UNAUTH") for _ in range(20))
    return (await asyncio.gather(*calls))[0]


async def compressed_requests_before_login(node: ProbedNode) -> str:
    request = field(4, bytes(20 << 20))
    async with channel_to(node) as channel:
        send = method_of(channel, "MessagingService/Produce")
        calls = (send(request, compression=grpc.Compression.Gzip) for _ in range(20))
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(errors[0], grpc.aio.AioRpcError)
    return errors[0].code().name


async def empty_elements(node: ProbedNode) -> str:
    return await call(node, _PUBLISH, b"\x1a\x00" * _PAIRS, "INVALID_ARGUMENT")


async def many_callers(node: ProbedNode) -> str:
    calls = (call(node, _PUBLISH, b"\x1a\x00" * _PAIRS, "INVALID_ARGUMENT") for _ in range(20))
    return (await asyncio.gather(*calls))[0]


async def published_empty_headers(node: ProbedNode) -> str:
    return await call(node, _PUBLISH, field(2, b"amq.headers") + field(3, b"\x22\x00" * _PAIRS), "")


async def published_headers(node: ProbedNode) -> str:
    async with node.client() as client:
        await client.routing.declare_queue("headers")
        await client.routing.bind_many([routing_pb2.Binding(source="amq.match", queue="headers")])
    record = Record(headers=[Header(name=f"{n:x}") for n in range(990)])
    request = routing_pb2.PublishRequest(exchange="amq.match", records=[record] * 290)
    return await call(node, _PUBLISH, request.SerializeToString())


async def empty_binding_arguments(node: ProbedNode) -> str:
    binding = field(1, b"amq.headers") + field(2, b"any") + b"\x2a\x00" * _PAIRS
    return await call(node, "RoutingService/Bind", field(2, binding), "INVALID_ARGUMENT")


async def most_binding_arguments(node: ProbedNode) -> str:
    async with node.client() as client:
        await client.routing.declare_queue("bound")
    arguments = [Header(name=f"{n:x}") for n in range(500)]
    bindings = [
        routing_pb2.Binding(
            source="amq.headers", queue="bound", routing_key=str(n), arguments=arguments
        )
        for n in range(200)
    ]
    request = routing_pb2.BindRequest(bindings=bindings).SerializeToString()
    return await call(node, "RoutingService/Bind", request)


async def empty_ranges(node: ProbedNode) -> str:
    await _topic(node, "ranges")
    request = field(1, b"ranges") + field(3, b"queue") + field(6, b"\x1a\x00" * _PAIRS)
    return await call(node, "MessagingService/Ack", request, "INVALID_ARGUMENT")


async def most_settlements(node: ProbedNode) -> str:
    await _topic(node, "settled")
    request = messaging_pb2.AckRequest(topic="settled", subscription="queue", session_id="s")
    for n in range(10_000):
        ranges = [messaging_pb2.OffsetRange(first=at, last=at) for at in (4 * n, 4 * n + 2)]
        request.settlements.add(lease_id=n + 1, ranges=ranges, ack=messaging_pb2.Acknowledge())
    return await call(node, "MessagingService/Ack", request.SerializeToString(), "")


async def most_offset_queries(node: ProbedNode) -> str:
    await _topic(node, "offsets")
    request = admin_pb2.ListOffsetsRequest(topic="offsets")
    for n in range(10_000):
        request.queries.add().start.time_ms = n
    return await call(node, "AdminService/ListOffsets", request.SerializeToString())


async def _transact(node: ProbedNode, session: str, fields: bytes) -> str:
    request = field(1, session.encode()) + b"\x18\x01\x20\x01" + fields + b"\x50\x01"
    return await call(node, "TransactionService/Transact", request, "")


async def transaction_of_empty_publishes(node: ProbedNode) -> str:
    return await _transact(node, "publishes", field(7, b"\x1a\x00" * 1_000) * 1_000)


async def transaction_of_empty_settlements(node: ProbedNode) -> str:
    return await _transact(node, "settlements", field(8, b"\x32\x00" * 1_000) * 1_000)


async def transaction_of_small_batches(node: ProbedNode) -> str:
    await _topic(node, "batches")
    records = field(1, b"batches") + field(4, batch(b"\x0a\x00", 1, is_compressed=False))
    return await _transact(node, "batches", field(6, records) * 5_000)
