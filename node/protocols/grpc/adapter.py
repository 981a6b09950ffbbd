"""Adapts the handlers of the broker API to grpc.aio.

It decodes requests within limits, turns errors into statuses, and bounds the concurrent calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sized
from contextlib import aclosing
from typing import Any

import grpc
from google.protobuf.message import DecodeError, Message

from cluster.withdrawal import DISK_HANGS, Withdrawal
from node.base.counters import NodeCounters
from node.base.rpc.backup_methods import IMPORT_INSTANCES, IMPORT_PARTITION
from node.base.rpc.call import Handler
from node.base.rpc.errors import RequestRefused, bad_request, reason_of, refused_of, status_of
from node.base.rpc.methods import PRODUCE, PRODUCE_STREAM
from node.base.work.budget import InputTurns
from node.base.work.steps import Steps
from node.protocols.grpc.origins import GrpcCall
from node.protocols.grpc.request_size import LIST_ITEMS_MAX, check_request
from quorumq.channel import CLUSTER_ID_HEADER, CallFailed, Kind, Method

# This limits requests without records. It is checked here, because gRPC has only one limit.
SMALL_REQUEST_BYTES_MAX = 2 << 20
_QUICK_BYTES_MAX = 16 << 10  # A larger request waits for its turn to be decoded.
_UNCOUNTED_BYTES_MAX = 128 << 10  # The fields of a larger request are counted before it is decoded.
_RECORD_METHODS = (PRODUCE.path, PRODUCE_STREAM.path, IMPORT_PARTITION.path, IMPORT_INSTANCES.path)

_QUIET_S = 0.05


class GrpcAdapter:
    """Wraps handlers, each call counted; above `calls_max` calls are refused with THROTTLED."""

    def __init__(self, counters: NodeCounters, *, calls_max: int, turns: InputTurns) -> None:
        self._turns = turns
        self._counters = counters
        self._calls_max = calls_max
        self._calls_begun = 0
        self.cluster_id = ""  # as GetMetadata reports it; set before the server starts
        self.withdrawal = Withdrawal()  # the same
        # This raises CallFailed for a call whose connection is beyond the limit of the port.
        self.admit_connection: Callable[[GrpcCall], Awaitable[None]] | None = None

    def generic_handlers(self, handlers: Mapping[str, Handler]) -> list[grpc.GenericRpcHandler]:
        """Groups the handlers, which are given by path, into one for each service."""
        services: dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]] = {}
        for path, handler in handlers.items():
            _, service, name = path.split("/")
            services.setdefault(service, {})[name] = self._method_handler(handler)
        return [
            grpc.method_handlers_generic_handler(service, methods)
            for service, methods in services.items()
        ]

    def _method_handler(self, handler: Handler) -> grpc.RpcMethodHandler[Any, Any]:
        # Requests arrive as bytes and are decoded here, so that a malformed one gets a proper
        # error, and so that gRPC does not keep the decoded request until its call ends.
        encode = handler.method.encode_response
        kind = handler.method.kind
        if kind is Kind.BIDI_STREAM:
            return grpc.stream_stream_rpc_method_handler(self._bidi(handler), None, encode)
        # `screen` authenticates the caller. Declaring the request as a stream keeps gRPC from
        # receiving it before that.
        if kind is Kind.UNARY and handler.screen is not None:
            return grpc.stream_unary_rpc_method_handler(self._unary(handler), None, encode)
        if kind is Kind.UNARY:
            return grpc.unary_unary_rpc_method_handler(self._unary(handler), None, encode)
        if handler.screen is not None:
            return grpc.stream_stream_rpc_method_handler(self._server_stream(handler), None, encode)
        return grpc.unary_stream_rpc_method_handler(self._server_stream(handler), None, encode)

    # Each wrapper aborts only after it has dropped the exception and the request. gRPC keeps what
    # `abort` raises in a reference cycle, so a large request would stay until the next collection.

    def _unary(self, handler: Handler) -> Callable[..., Any]:
        function = handler.function

        async def behaviour(request: Any, context: GrpcCall) -> Any:
            try:
                await self._admit(context)
                return await function(await self._request(handler, request, context), context)
            except Exception as failure:  # becomes the call's status; bugs are logged there
                status = self._status_of(failure)
            finally:
                self._counters.calls_now -= 1
            del request
            await context.abort(status.code, status.details, status.trailers)

        return behaviour

    def _server_stream(self, handler: Handler) -> Callable[..., Any]:
        function = handler.function

        async def behaviour(request: Any, context: GrpcCall) -> None:
            try:
                await self._admit(context)
                async with aclosing(
                    function(await self._request(handler, request, context), context)
                ) as responses:
                    async for response in responses:
                        await context.write(response)
                        del response  # a stream that is idle would keep it
                return
            except Exception as failure:
                status = self._status_of(failure)
            finally:
                self._counters.calls_now -= 1
            del request
            await context.abort(status.code, status.details, status.trailers)

        return behaviour

    def _bidi(self, handler: Handler) -> Callable[..., Any]:
        method = handler.method
        function = handler.function

        async def behaviour(requests: AsyncIterator[bytes], context: GrpcCall) -> None:
            try:
                await self._admit(context)
                await function(self._all_decoded(method, requests), context)
                return
            except Exception as failure:
                status = self._status_of(failure)
            finally:
                self._counters.calls_now -= 1
            await context.abort(status.code, status.details, status.trailers)

        return behaviour

    async def _request(self, handler: Handler, request: Any, context: GrpcCall) -> Any:
        """Returns the only request of a call, decoded. Raises RequestRefused."""
        if handler.screen is not None:
            await handler.screen(context)
            request = await context.read()
            if not isinstance(request, bytes):
                raise RequestRefused("BAD_REQUEST", "the call has no request")
        return await self._decoded(handler.method, request)

    async def _all_decoded(
        self, method: Method[Any, Any], requests: AsyncIterator[bytes]
    ) -> AsyncIterator[Any]:
        async for request in requests:
            yield await self._decoded(method, request)
            del request  # An idle stream would keep it.

    async def _decoded(self, method: Method[Any, Any], request: bytes) -> Any:
        """Raises RequestRefused."""
        try:
            if len(request) <= _QUICK_BYTES_MAX or method.path in _RECORD_METHODS:
                return method.decode_request(request)
            return await self._turns.run(_decoding(method, request))
        except DecodeError as error:
            text = f"the request cannot be decoded; text must be UTF-8: {error}"
            raise RequestRefused("BAD_REQUEST", text) from error

    async def fall_quiet(self, *, within_s: float) -> None:
        """Returns when no call has begun for a moment, or the time is up. A stopping gRPC server
        cancels the calls that it has not dispatched, whose callers cannot tell that nothing was
        done."""
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        seen = -1
        while seen != self._calls_begun and loop.time() < until:
            seen = self._calls_begun
            await asyncio.sleep(_QUIET_S)

    async def _admit(self, context: GrpcCall) -> None:
        """Counts and checks a call. The caller must decrement `calls_now`, even if this raises."""
        self._calls_begun += 1
        self._counters.calls_now += 1
        if self.withdrawal.is_active:
            raise RequestRefused("NODE_DRAINING", f"{DISK_HANGS}; use another node")
        # Rejects a call that is addressed to another cluster. The header is optional.
        for name, expected in context.invocation_metadata() or ():
            if name == CLUSTER_ID_HEADER and expected and expected != self.cluster_id:
                text = f"this node belongs to cluster {self.cluster_id}, not to {expected!s}"
                raise RequestRefused("WRONG_CLUSTER", text)
        if self._counters.calls_now > self._calls_max:
            self._counters.throttled_requests += 1
            text = f"the limit of {self._calls_max} concurrent calls is reached"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)
        if self.admit_connection is not None:
            await self.admit_connection(context)

    def _status_of(self, failure: Exception) -> CallFailed:
        """Returns a new exception, which holds no reference to the handler's frames."""
        if not isinstance(failure, CallFailed):
            refused = refused_of(failure)
            self._counters.count_error(reason_of(refused.error))
            failure = status_of(refused)
        return CallFailed(failure.code, failure.details, failure.trailers)


def _decoding(method: Method[Any, Any], request: bytes) -> Steps[Any]:
    if len(request) > SMALL_REQUEST_BYTES_MAX:
        raise RequestRefused(
            "BAD_REQUEST",
            f"the request has {len(request)} bytes, {SMALL_REQUEST_BYTES_MAX} are allowed:"
            " ask for less at a time",
        )
    if len(request) > _UNCOUNTED_BYTES_MAX:
        yield
        yield from check_request(method.path, request)
    decoded = method.decode_request(request)
    count, name = _longest_list(decoded)
    if count > LIST_ITEMS_MAX:
        del decoded  # The exception's traceback would keep it alive.
        raise bad_request(name, f"{count} given, {LIST_ITEMS_MAX} are allowed at a time")
    return decoded


def _longest_list(message: Message) -> tuple[int, str]:
    """Returns the length and the name of the longest list, ignoring lists within lists."""
    longest = 0, ""
    for field, value in message.ListFields():
        if isinstance(value, Message):
            longest = max(longest, _longest_list(value))
        elif isinstance(value, Sized) and not isinstance(value, str | bytes):
            longest = max(longest, (len(value), field.name))
    return longest
