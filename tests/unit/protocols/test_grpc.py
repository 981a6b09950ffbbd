"""What the gRPC server keeps of a call that it refused: nothing that a caller can make large."""

from __future__ import annotations

import gc
import weakref
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import pytest

from node.base.counters import NodeCounters
from node.base.rpc.call import Handler
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import InputTurns
from node.protocols.grpc.adapter import GrpcAdapter
from quorumq.channel import Kind, Method


class Decoded:
    """A request, of which a weak reference can be had."""

    def __init__(self, data: bytes) -> None:
        self.data = data


async def refuse(request: Decoded, _call: object) -> bytes:
    raise RequestRefused("THROTTLED", f"no room for {len(request.data)} bytes")


async def refuse_stream(request: Decoded, call: object) -> AsyncIterator[bytes]:
    yield await refuse(request, call)


@pytest.mark.parametrize(
    ("kind", "function"), [(Kind.UNARY, refuse), (Kind.SERVER_STREAM, refuse_stream)]
)
async def test_a_refused_request_is_freed_at_once(kind: Kind, function: Callable[..., Any]) -> None:
    """Not when the garbage collector comes: by then a hundred of 16 MB each were waiting for it."""
    seen: list[weakref.ref[Decoded]] = []

    def decode(data: bytes) -> Decoded:
        request = Decoded(data)
        seen.append(weakref.ref(request))
        return request

    method: Method[Any, Any] = Method("/test.Service/Refuse", kind, bytes, decode, bytes, bytes)
    server = grpc.aio.server()
    adapter = GrpcAdapter(NodeCounters(), calls_max=1, turns=InputTurns())
    server.add_generic_rpc_handlers(
        tuple(adapter.generic_handlers({method.path: Handler(method, function)}))
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    gc.disable()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            if kind is Kind.UNARY:
                answer = channel.unary_unary(method.path)(b"large")
            else:
                answer = channel.unary_stream(method.path)(b"large").read()
            with pytest.raises(grpc.aio.AioRpcError, match="no room for 5 bytes"):
                await answer
        assert [request() for request in seen] == [None]
    finally:
        gc.enable()
        await server.stop(None)
