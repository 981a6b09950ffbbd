"""Refuses the first attempt of every call, to see what a client's library makes of it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import grpc.aio

from node.base.rpc.errors import RequestRefused, status_of
from quorumq.channel import CallFailed
from quorumq.v1 import messaging_pb2

LARGEST = "LARGEST"


@asynccontextmanager
async def refusing_server() -> AsyncIterator[str]:
    """Its `host:port`. The topic of a call names the code with which its first attempt fails;
    further attempts get an empty answer. The topic LARGEST always gets the largest refusal that a
    node can send."""
    server = grpc.aio.server()
    server.add_generic_rpc_handlers([_Refusing()])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(grace=None)


class _Refusing(grpc.GenericRpcHandler):
    def service(
        self, details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[bytes, bytes] | None:
        ours = details.method.startswith("/quorumq.v1.")
        return grpc.unary_unary_rpc_method_handler(_refuse_once) if ours else None


async def _refuse_once(request: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
    # GetMetadataRequest has its topics in the same field.
    topic = messaging_pb2.ProduceRequest.FromString(request).topic
    if topic == LARGEST:
        status = _largest_refusal()
        await context.abort(status.code, status.details, status.trailers)
    if "grpc-previous-rpc-attempts" not in dict(context.invocation_metadata() or ()):
        await context.abort(grpc.StatusCode[topic], "the first attempt is refused")
    return b""


def _largest_refusal() -> CallFailed:
    """What does not fit into a status is left out as a whole: so the largest one is searched."""
    refusals = [
        status_of(RequestRefused("BAD_CONFIG", "語" * 5_000, violations=[("config", "x" * length)]))
        for length in range(0, 10_000, 10)
    ]
    return max(refusals, key=lambda status: sum(len(value) for _, value in status.trailers))
