"""A node answers before its caller gives up: else a caller reads that a healthy node is silent, and
not what it had to say."""

from __future__ import annotations

import asyncio

import grpc
import grpc.aio
import pytest

from node.base.rpc.call import Deadline


@pytest.mark.parametrize("timeout_s", [0.2, 3.0, 10.0, 12.0, 30.0, 100.0, 600.0])
async def test_a_node_has_its_answer_before_the_caller_gives_up(timeout_s: float) -> None:
    """gRPC sends a timeout in few digits and rounds it up: 12 s arrive as 12.1 s."""
    loop = asyncio.get_running_loop()
    arrived_at = 0.0
    answered_by = 0.0

    async def answer(_request: bytes, call: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        nonlocal arrived_at, answered_by
        answered_by = Deadline.of(call).at
        arrived_at = loop.time()  # The request's time in transit depends on the machine's load.
        return b""

    server = grpc.aio.server()
    handlers = {"Ask": grpc.unary_unary_rpc_method_handler(answer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Test", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            await channel.channel_ready()
            asked_at = loop.time()
            await channel.unary_unary("/test.Test/Ask")(b"", timeout=timeout_s)
    finally:
        await server.stop(0)
    assert asked_at < answered_by <= arrived_at + timeout_s - min(0.04, 0.1 * timeout_s)
