"""The client side of gRPC on one HTTP/2 connection, using asyncio and the h2 library."""

from __future__ import annotations

import asyncio
import socket
import struct
from base64 import b64decode
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Generic, Self, cast
from urllib.parse import unquote

from grpc import StatusCode
from h2 import events
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, StreamClosedError
from h2.settings import SettingCodes

from quorumq.channel import CallFailed, Method, Q, R
from quorumq.grpc_channel import MESSAGE_BYTES_MAX

STREAM_WINDOW_BYTES = 4 * 1024 * 1024
# Only stream windows apply backpressure, so that an unread stream does not block the others.
CONNECTION_WINDOW_BYTES = 1024 * 1024 * 1024
FRAME_BYTES_MAX = 256 * 1024
KEEPALIVE_S = 15.0  # nodes allow one ping every 10 s

_PREFIX = struct.Struct(">?I")  # of each message: whether it is compressed, and its length
_CODES = {str(code.value[0]): code for code in StatusCode}


class Http2Call(Generic[Q, R]):
    """One RPC. It implements RequestStream and buffers the messages of both directions."""

    def __init__(
        self, connection: Http2Connection, method: Method[Q, R], headers: list[tuple[str, str]]
    ) -> None:
        self.headers = headers
        self.stream_id = 0  # until the headers are sent
        self.unsent = bytearray()
        self.ends_after_unsent = False
        self.writable = asyncio.Event()
        # The channel sets these to learn of the first response and to reword a failure.
        self.on_accepted: Callable[[], None] | None = None
        self.on_failure: Callable[[CallFailed, bool], CallFailed] | None = None
        self._was_accepted = False
        self._connection = connection
        self._method = method
        self._partial = bytearray()
        self._messages: deque[bytes] = deque()
        self._window_used_bytes = 0
        self._readable = asyncio.Event()
        self._status: CallFailed | None = None  # has the code OK after a normal end

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        while not self._messages:
            if (status := self._status) is not None:
                if status.code is StatusCode.OK:
                    raise StopAsyncIteration
                raise CallFailed(status.code, status.details, status.trailers)
            if self._window_used_bytes >= STREAM_WINDOW_BYTES // 4:
                used, self._window_used_bytes = self._window_used_bytes, 0
                self._connection.open_window(self.stream_id, used)
            self._readable.clear()
            await self._wait(self._readable)
        return self._method.decode_response(self._messages.popleft())

    def enqueue(self, request: Q, *, is_last: bool) -> None:
        """Buffers a request and sends as much of it as flow control allows."""
        message = self._method.encode_request(request)
        self.unsent += _PREFIX.pack(False, len(message))
        self.unsent += message
        self.ends_after_unsent = is_last
        self.writable.clear()
        self._connection.schedule(self)

    async def write(self, request: Q) -> None:
        if self._status is None:
            self.enqueue(request, is_last=False)
            await self._wait(self.writable)
        if (status := self._status) is not None:
            code = StatusCode.UNAVAILABLE if status.code is StatusCode.OK else status.code
            raise CallFailed(code, status.details, status.trailers)

    async def done_writing(self) -> None:
        if self._status is None:
            self.ends_after_unsent = True
            self._connection.schedule(self)

    def cancel(self) -> None:
        if self._status is None:
            self._messages.clear()
            self.finish(CallFailed(StatusCode.CANCELLED, "the stream was cancelled"))

    def receive(self, data: bytes, window_bytes: int) -> None:
        """Splits the payload of DATA frames into messages."""
        if not self._was_accepted and self.on_accepted is not None:
            self._was_accepted = True
            self.on_accepted()
        self._window_used_bytes += window_bytes
        self._partial += data
        while len(self._partial) >= _PREFIX.size:
            is_compressed, size = _PREFIX.unpack_from(self._partial)
            if is_compressed or size > MESSAGE_BYTES_MAX:
                details = f"a response of {size} bytes is compressed or too large"
                self.finish(CallFailed(StatusCode.INTERNAL, details))
                return
            end = _PREFIX.size + size
            if len(self._partial) < end:
                break
            self._messages.append(bytes(self._partial[_PREFIX.size : end]))
            del self._partial[:end]
        self._readable.set()

    def finish(self, status: CallFailed) -> None:
        """Ends the call. Messages that have arrived can still be read."""
        if self.on_failure is not None and status.code is not StatusCode.OK:
            status = self.on_failure(status, self._was_accepted)
        self._status = status
        self.unsent.clear()
        self._readable.set()
        self.writable.set()
        self._connection.remove(self)

    async def _wait(self, event: asyncio.Event) -> None:
        try:
            await event.wait()
        except asyncio.CancelledError:
            self.cancel()  # as grpc.aio does
            raise


class Http2Connection(asyncio.Protocol):
    """Multiplexes calls on one socket. Calls may be scheduled before the socket is connected.

    After a failure the connection is unusable, and its owner creates another one."""

    def __init__(self, endpoint: str) -> None:
        self.failure: CallFailed | None = None
        self.handshake_ended = asyncio.Event()  # also set by a failure
        self._endpoint = endpoint
        self._h2 = H2Connection()
        self._transport: asyncio.Transport | None = None
        self.is_established = False  # the node has accepted the connection
        self._calls: dict[int, Http2Call[Any, Any]] = {}  # by stream id
        self._sending: dict[Http2Call[Any, Any], None] = {}  # calls with something to send
        self._is_paused = False
        self._awaits_ping_reply = False
        self._keepalive: asyncio.TimerHandle | None = None

    def schedule(self, call: Http2Call[Any, Any]) -> None:
        """Sends the call's headers and buffered data as soon as possible."""
        if self.failure is not None:
            call.finish(self.failure)
        else:
            self._sending[call] = None
            self._send_all()

    def open_window(self, stream_id: int, size: int) -> None:
        """Allows the node to send `size` more bytes on a stream."""
        self._h2.increment_flow_control_window(size, stream_id)
        self._flush()

    def remove(self, call: Http2Call[Any, Any]) -> None:
        """Releases the stream of a finished call."""
        self._sending.pop(call, None)
        if self._calls.pop(call.stream_id, None) is not None and self.failure is None:
            with suppress(StreamClosedError):
                self._h2.reset_stream(call.stream_id, ErrorCodes.CANCEL)
            asyncio.get_running_loop().call_soon(self._send_all)

    def fail(self, cause: str, code: StatusCode = StatusCode.UNAVAILABLE) -> None:
        """Closes the socket and fails every call. The first cause is kept."""
        if self.failure is None:
            self.failure = CallFailed(code, f"no connection to {self._endpoint}: {cause}")
        for call in [*self._calls.values(), *self._sending]:
            call.finish(self.failure)
        self.handshake_ended.set()
        if self._keepalive is not None:
            self._keepalive.cancel()
        if self._transport is not None and not self._transport.is_closing():
            # A forked child may keep the descriptor open. TLS transports have no `write_eof`.
            if (raw := self._transport.get_extra_info("socket")) is not None:
                with suppress(OSError), socket.fromfd(raw.fileno(), raw.family, raw.type) as copy:
                    copy.shutdown(socket.SHUT_WR)
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self.failure is not None:
            self._transport.abort()
            return
        self._h2.initiate_connection()
        self._h2.update_settings(
            {
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
                SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
            }
        )
        # A large frame may arrive in the same read as the acknowledgement of the setting.
        self._h2.max_inbound_frame_size = FRAME_BYTES_MAX
        self._h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES)
        self._flush()
        self._keepalive = asyncio.get_running_loop().call_later(KEEPALIVE_S, self._ping)

    def connection_lost(self, error: Exception | None) -> None:
        self.fail(str(error or "closed by the node"))

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._send_all()

    def data_received(self, data: bytes) -> None:
        self._awaits_ping_reply = False
        try:
            for event in self._h2.receive_data(data):
                self._handle(event)
            if self._h2.inbound_flow_control_window < CONNECTION_WINDOW_BYTES // 2:
                self._h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES // 2)
        except H2Error as error:
            self.fail(repr(error))
        self._send_all()

    def _handle(self, event: events.Event) -> None:
        call = self._calls.get(getattr(event, "stream_id", 0))
        if isinstance(event, events.RemoteSettingsChanged):
            self.is_established = True
            self.handshake_ended.set()
        elif isinstance(event, events.ConnectionTerminated):
            self.fail("the node sent GOAWAY")  # h2 accepts no frames after it
        elif call is None:
            return
        elif isinstance(event, events.DataReceived):
            call.receive(event.data, event.flow_controlled_length)
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            if event.stream_ended is not None:
                call.finish(_status_of(event.headers))
        elif isinstance(event, events.StreamReset | events.StreamEnded):
            call.finish(CallFailed(StatusCode.UNAVAILABLE, "the stream ended without a status"))

    def _send_all(self) -> None:
        if self.failure is not None or not self.handshake_ended.is_set():
            return
        try:
            for call in list(self._sending):
                if self._send(call):
                    del self._sending[call]
                    call.writable.set()
        except H2Error as error:  # for example, the stream ids are used up
            self.fail(repr(error))
        self._flush()

    def _send(self, call: Http2Call[Any, Any]) -> bool:
        """Returns False if a limit on streams or bytes held something back."""
        h2 = self._h2
        if not call.stream_id:
            if len(self._calls) >= h2.remote_settings.max_concurrent_streams:
                return False
            call.stream_id = h2.get_next_available_stream_id()
            self._calls[call.stream_id] = call
            h2.send_headers(call.stream_id, call.headers)
        while call.unsent:
            size = min(h2.local_flow_control_window(call.stream_id), h2.max_outbound_frame_size)
            if size <= 0 or self._is_paused:
                return False
            h2.send_data(call.stream_id, bytes(call.unsent[:size]))
            del call.unsent[:size]
        if call.ends_after_unsent:
            h2.end_stream(call.stream_id)
        return True

    def _flush(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._h2.data_to_send())

    def _ping(self) -> None:
        if self._awaits_ping_reply:
            self.fail(f"no reply to a ping within {KEEPALIVE_S:g} s")
            return
        self._awaits_ping_reply = True
        self._h2.ping(bytes(8))
        self._flush()
        self._keepalive = asyncio.get_running_loop().call_later(KEEPALIVE_S, self._ping)


def _status_of(headers: Iterable[tuple[bytes, bytes]]) -> CallFailed:
    trailers: dict[str, str | bytes] = {}
    for name, value in headers:
        # Binary values are base64 with optional padding.
        is_binary = name.endswith(b"-bin")
        trailers[name.decode()] = b64decode(value + b"==") if is_binary else value.decode("latin-1")
    code = _CODES.get(str(trailers.pop("grpc-status", "")), StatusCode.UNAVAILABLE)
    return CallFailed(code, unquote(trailers.pop("grpc-message", "")), tuple(trailers.items()))
