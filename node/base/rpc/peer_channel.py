"""Implements both ends of the streaming RPCs that nodes forward to each other.

All streams between two nodes share a connection (cluster/multiplexer.py). Clients are served over
gRPC instead (protocols/grpc). PeerChannel and PeerStream are the calling end, and PeerServices and
PeerCall the serving end.

Each message of a stream has a kind. The caller sends _METHOD, then each _REQUEST, and may end with
_NO_MORE_REQUESTS. The server sends each _RESPONSE, and ends with _NO_MORE_RESPONSES or _FAILED. A
failure carries a gRPC status, so that a caller handles it like that of any other channel.

A method's encoders may return Buffers, and its decoders get a large message as a memoryview.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from typing import Any, Self

import grpc
from google.protobuf.message import DecodeError
from google.rpc import status_pb2  # type: ignore[import-untyped]

from cluster.buffers import Buffer
from cluster.interfaces import PeerError
from cluster.multiplexer import WINDOW_BYTES, SharedStream
from cluster.pump import Wait
from cluster.transport import TcpTransport
from node.base.rpc.call import Handler, StatusOf
from quorumq.channel import CallFailed, Kind, Method, ResponseStream

NodeChannels = Callable[[int], "PeerChannel"]  # by node id

# This limits the streams of all other nodes, which open them to forward produce requests and Reads.
STREAMS_MAX = 10_000

# The kinds of messages from the caller.
_METHOD = 0
_REQUEST = 1
_NO_MORE_REQUESTS = 2
# The kinds of messages from the server.
_RESPONSE = 3
_NO_MORE_RESPONSES = 4
_FAILED = 5

_DETAILS = "grpc-status-details-bin"  # The trailer that holds a serialized Status.
_CODES = {code.value[0]: code for code in grpc.StatusCode}  # A value is a number and a name.


class SharedChannels:
    """Implements NodeChannels with one channel per node, which is created on first use."""

    def __init__(self, new_channel: NodeChannels) -> None:
        self._new_channel = new_channel
        self._channels: dict[int, PeerChannel] = {}  # by node id

    def __call__(self, node_id: int) -> PeerChannel:
        channel = self._channels.get(node_id)
        if channel is None:
            channel = self._channels[node_id] = self._new_channel(node_id)
        return channel

    async def close(self) -> None:
        while self._channels:
            _, channel = self._channels.popitem()
            await channel.close()


class PeerChannel:
    """Implements quorumq.channel.Channel, for streams only."""

    def __init__(self, transport: TcpTransport, node_id: int) -> None:
        self.transport = transport
        self.node_id = node_id
        self.streams: dict[PeerStream[Any, Any], None] = {}  # An ordered set of those not ended.

    @property
    def endpoint(self) -> str:
        return f"node {self.node_id}"

    async def ready(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self.transport.services(self.node_id)
        except PeerError as error:
            raise _failure(error) from None
        except TimeoutError:
            raise _failure(PeerError("TIMEOUT", f"{self.endpoint} does not answer")) from None

    async def unary[Q, R](self, method: Method[Q, R], request: Q, *, timeout_s: float) -> R:
        raise NotImplementedError("small requests between nodes are peers' calls")

    def server_stream[Q, R](self, method: Method[Q, R], request: Q) -> ResponseStream[R]:
        return PeerStream(self, method, request)

    def bidi_stream[Q, R](self, method: Method[Q, R]) -> PeerStream[Q, R]:
        return PeerStream(self, method, None)

    async def close(self) -> None:
        for stream in list(self.streams):
            stream.cancel()


class PeerStream[Q, R]:
    """Opens on first use, and allows one writer and one reader at a time."""

    def __init__(self, channel: PeerChannel, method: Method[Q, R], request: Q | None) -> None:
        channel.streams[self] = None
        self._channel = channel
        self._method = method
        self._early = [] if request is None else [request]  # sent once the stream is open
        self._shared: SharedStream | None = None  # None until the stream has been opened.
        self._opening = asyncio.Lock()  # The reader and the writer may both try to open it.
        self._cancelled = False

    def __aiter__(self) -> Self:
        return self

    @property
    def sent_requests(self) -> int:
        """How many requests may have reached the other node."""
        return 0 if self._shared is None else self._shared.sent_messages - 1

    async def __anext__(self) -> R:
        shared = self._shared or await self._open()
        try:
            return self._decode(*await shared.receive())
        except ConnectionError as error:
            raise self._broken(str(error)) from None

    async def dispatch(self, handle: Callable[[R], Wait | None]) -> None:
        """Calls `handle` with each response as it arrives, until the end. Raises CallFailed."""
        shared = self._shared or await self._open()
        try:
            await shared.dispatch(self._decode, handle)
        except StopAsyncIteration:
            return
        except ConnectionError as error:
            raise self._broken(str(error)) from None

    def _decode(self, kind: int, data: Buffer) -> R:
        """Raises StopAsyncIteration or CallFailed if the message ends the stream."""
        if kind != _RESPONSE:
            self._end()
            raise StopAsyncIteration if kind == _NO_MORE_RESPONSES else _decode_status(bytes(data))
        try:
            return self._method.decode_response(data)  # type: ignore[arg-type]
        except DecodeError as error:
            self._end()
            raise CallFailed(grpc.StatusCode.INTERNAL, f"no response: {error}") from None

    def send(self, request: Q) -> None:
        """Sends a request without waiting, so the caller must limit how many are unanswered. Only
        the reader learns of a failure."""
        if self._shared is None:
            self._early.append(request)
        else:
            self._shared.send(_REQUEST, self._method.encode_request(request))

    async def write(self, request: Q) -> None:
        shared = self._shared or await self._open()
        shared.send(_REQUEST, self._method.encode_request(request))
        try:
            await shared.drained()
        except ConnectionError as error:
            raise self._broken(str(error)) from None

    async def done_writing(self) -> None:
        shared = self._shared or await self._open()
        shared.send(_NO_MORE_REQUESTS, b"")

    def cancel(self) -> None:
        self._cancelled = True
        self._end()

    async def _open(self) -> SharedStream:
        """Raises CallFailed."""
        async with self._opening:
            if self._shared is None:
                try:
                    services = await self._channel.transport.services(self._channel.node_id)
                except PeerError as error:
                    self._end()
                    raise _failure(error) from None
                if self._cancelled:
                    raise self._broken("cancelled")
                self._shared = services.open()
                self._shared.send(_METHOD, self._method.path.encode())
                for request in self._early:
                    self.send(request)
                self._early.clear()
            return self._shared

    def _end(self) -> None:
        self._channel.streams.pop(self, None)
        if self._shared is not None:
            self._shared.close()

    def _broken(self, why: str) -> CallFailed:
        """Ends the stream, and returns the error to raise."""
        self._end()
        if self._cancelled:
            return CallFailed(grpc.StatusCode.CANCELLED, "the stream was cancelled")
        return CallFailed(grpc.StatusCode.UNAVAILABLE, f"{self._channel.endpoint}: {why}")


class PeerServices:
    """Serves each stream that another node opens. cluster.peer_server.PeerServer calls it."""

    def __init__(self, handlers: Mapping[str, Handler], *, status_of: StatusOf) -> None:
        self._handlers = handlers
        self._status_of = status_of
        self._streams_now = 0

    async def __call__(self, stream: SharedStream) -> None:
        self._streams_now += 1
        try:
            kind, data = await self._serve_to_end(stream)
            stream.send(kind, data)
            await stream.drained()  # so that closing drops nothing
        except ConnectionError:
            pass  # the caller is gone
        finally:
            self._streams_now -= 1
            stream.close()

    async def _serve_to_end(self, stream: SharedStream) -> tuple[int, bytes]:
        """Returns the kind and the data of the stream's last message. Raises ConnectionError."""
        try:
            await self._serve(stream)
        except ConnectionError:
            raise
        except PeerError as error:
            return _FAILED, _encode_status(_failure(error))
        except Exception as error:  # becomes the stream's end; bugs are logged by status_of
            return _FAILED, _encode_status(self._status_of(error))
        return _NO_MORE_RESPONSES, b""

    async def _serve(self, stream: SharedStream) -> None:
        if self._streams_now > STREAMS_MAX:
            raise PeerError("RESOURCE_EXHAUSTED", f"{STREAMS_MAX} streams are served already")
        _, data = await stream.receive()
        path = bytes(data)
        handler = self._handlers.get(path.decode(errors="replace"))
        if handler is None or handler.method.kind is Kind.UNARY:
            raise PeerError("UNIMPLEMENTED", f"no stream {path!r}")
        call = PeerCall(stream, handler.method)
        if handler.method.kind is Kind.BIDI_STREAM:
            await handler.function(call, call)
            return
        async for request in call:
            async with aclosing(handler.function(request, call)) as responses:
                async for response in responses:
                    await call.write(response)
                    del response  # a stream that is idle would keep it
            break  # A server stream has only one request.


class PeerCall:
    """Represents a stream that another node has opened, and iterates over its requests. It has no
    deadline."""

    def __init__(self, stream: SharedStream, method: Method[Any, Any]) -> None:
        self._stream = stream
        self._large_response = b""
        self._method = method

    def time_remaining(self) -> float | None:
        return None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        return self._decode(*await self._stream.receive())

    async def dispatch(self, handle: Callable[[Any], Wait | None]) -> None:
        """Calls `handle` with each request as it arrives, until the caller has sent its last."""
        with suppress(StopAsyncIteration):
            await self._stream.dispatch(self._decode, handle)

    def _decode(self, kind: int, data: Buffer) -> Any:
        if kind == _NO_MORE_REQUESTS:
            raise StopAsyncIteration
        if kind != _REQUEST:
            raise PeerError("CORRUPT", f"a message of kind {kind} where requests come")
        try:
            return self._method.decode_request(data)  # type: ignore[arg-type]
        except DecodeError as error:
            raise PeerError("CORRUPT", f"no {self._method.path} request: {error}") from error

    def send(self, response: Any) -> Wait | None:
        """Sends a response. The caller must await the result, if there is one."""
        data = self._method.encode_response(response)
        if len(data) < WINDOW_BYTES:
            return self._stream.send(_RESPONSE, data)
        self._large_response = data
        return self._send_large

    async def _send_large(self) -> None:
        await self._stream.send_large(_RESPONSE, self._large_response)
        self._large_response = b""  # A slow reader would keep it in memory.
        await self._stream.drained()

    async def write(self, response: Any) -> None:
        if (wait := self.send(response)) is not None:
            await wait()


def _encode_status(failure: CallFailed) -> bytes:
    for name, value in failure.trailers:
        if name == _DETAILS and isinstance(value, bytes):
            return value
    status = status_pb2.Status(code=failure.code.value[0], message=failure.details)
    encoded: bytes = status.SerializeToString()
    return encoded


def _decode_status(encoded: bytes) -> CallFailed:
    try:
        status = status_pb2.Status.FromString(encoded)
    except DecodeError as error:
        return CallFailed(grpc.StatusCode.INTERNAL, f"no status: {error}")
    code = _CODES.get(status.code, grpc.StatusCode.UNKNOWN)
    return CallFailed(code, status.message, ((_DETAILS, encoded),))


def _failure(error: PeerError) -> CallFailed:
    """Converts a transport error to the corresponding gRPC status."""
    if error.code in grpc.StatusCode.__members__:
        return CallFailed(grpc.StatusCode[error.code], error.message)
    if error.code in ("UNREACHABLE", "NOT_FOUND", "CLOSED", "TIMEOUT"):
        return CallFailed(grpc.StatusCode.UNAVAILABLE, str(error))
    return CallFailed(grpc.StatusCode.INTERNAL, str(error))
