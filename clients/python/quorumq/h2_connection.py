"""The client side of gRPC on one HTTP/2 connection, using asyncio.

The h2 library handles headers, settings and the states of streams. It never sees DATA and
WINDOW_UPDATE frames, because it would take longer for a small message than the rest of the client.
Nor does it see GOAWAY, after which it would reject the responses to the calls in progress.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Self, cast

from grpc import StatusCode
from h2 import events
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import FrameTooLargeError, H2Error, ProtocolError, StreamClosedError
from h2.settings import SettingCodes

from quorumq.channel import MESSAGE_BYTES_MAX, CallFailed, Method
from quorumq.h2_status import is_grpc_response, missing_status, status_of_headers, status_of_reset

STREAM_WINDOW_BYTES = 4 * 1024 * 1024
# Only stream windows apply backpressure, so that an unread stream does not block the others.
CONNECTION_WINDOW_BYTES = 1024 * 1024 * 1024
FRAME_BYTES_MAX = 256 * 1024
KEEPALIVE_S = 15.0  # nodes allow one ping every 10 s

_PREFIX = struct.Struct(">?I")  # of each message: whether it is compressed, and its length
_FRAME = struct.Struct(">IBI")  # the length and the type, the flags, and the stream id
_GOAWAY_FIELDS = struct.Struct(">II")  # the last accepted stream id, and the error code
_DATA = 0
_PING = 6
_GOAWAY = 7
_WINDOW_UPDATE = 8
_END_STREAM, _ACK, _PADDED = 0x1, 0x1, 0x8
_31_BITS = 0x7FFF_FFFF
_INITIAL_WINDOW_BYTES = 65_535


class Http2Call[Q, R]:
    """One RPC. It implements RequestStream and buffers the messages of both directions."""

    def __init__(
        self, connection: Http2Connection, method: Method[Q, R], headers: list[tuple[str, str]]
    ) -> None:
        self.headers = headers
        self.stream_id = 0  # until the headers are sent
        self.unsent = bytearray()
        self.send_window_change = 0  # the node's increments, minus the bytes sent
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
        self._loop = asyncio.get_running_loop()
        self._reader: asyncio.Future[None] | None = None  # resolved when there is news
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
            self._reader = self._loop.create_future()
            await self._wait(self._reader)
        return self._method.decode_response(self._messages.popleft())

    def enqueue(self, request: Q, *, is_last: bool) -> None:
        """Buffers a request and sends as much of it as flow control allows."""
        message = self._method.encode_request(request)
        prefix = _PREFIX.pack(False, len(message))
        if not is_last and self._connection.send_at_once(self, prefix, message):
            return
        self.unsent += prefix
        self.unsent += message
        self.ends_after_unsent = is_last
        self.writable.clear()
        self._connection.schedule(self)

    async def write(self, request: Q) -> None:
        if self._status is None:
            self.enqueue(request, is_last=False)
            if self.unsent:
                await self._wait(self.writable.wait())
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

    def receive(self, data: bytearray, window_bytes: int) -> None:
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
        self._wake_reader()

    def finish(self, status: CallFailed) -> None:
        """Ends the call. Messages that have arrived can still be read."""
        if self.on_failure is not None and status.code is not StatusCode.OK:
            status = self.on_failure(status, self._was_accepted)
        self._status = status
        self.unsent.clear()
        self._wake_reader()
        self.writable.set()
        self._connection.remove(self)

    def _wake_reader(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    async def _wait(self, event: Awaitable[object]) -> None:
        try:
            await event
        except asyncio.CancelledError:
            self.cancel()  # as grpc.aio does
            raise


class Http2Connection(asyncio.Protocol):
    """Multiplexes calls on one socket. Calls may be scheduled before the socket is connected.

    After a failure or a GOAWAY the connection accepts no calls, and its owner creates another one.
    The calls that a GOAWAY covers continue, and the socket closes after the last of them."""

    def __init__(self, endpoint: str) -> None:
        self.failure: CallFailed | None = None
        self.handshake_ended = asyncio.Event()  # also set by a failure
        self._goaway: CallFailed | None = None  # the status of calls that came too late
        self._endpoint = endpoint
        self._h2 = H2Connection()
        self._transport: asyncio.Transport | None = None
        self.is_established = False  # the node has accepted the connection
        self._calls: dict[int, Http2Call[Any, Any]] = {}  # by stream id
        self._sending: dict[Http2Call[Any, Any], None] = {}  # calls with something to send
        self._partial = bytearray()  # the beginning of a frame
        self._send_window = self._initial_stream_window = _INITIAL_WINDOW_BYTES
        self._window_used_bytes = 0  # of the connection's window for receiving
        self._is_paused = False
        self._awaits_ping_reply = False
        self._keepalive: asyncio.TimerHandle | None = None

    @property
    def accepts_calls(self) -> bool:
        return self.failure is None and self._goaway is None

    def schedule(self, call: Http2Call[Any, Any]) -> None:
        """Sends the call's headers and buffered data as soon as possible."""
        if self.failure is not None:
            call.finish(self.failure)
        elif self._goaway is not None and not call.stream_id:
            call.finish(self._goaway)
        else:
            self._sending[call] = None
            self._send_all()

    def send_at_once(self, call: Http2Call[Any, Any], prefix: bytes, message: bytes) -> bool:
        """Writes a message of an open stream as one frame. Returns False if it has to be queued."""
        size = len(prefix) + len(message)
        if self._sending or not call.stream_id or size > self._room(call):
            return False
        self._send_frame(call, prefix + message)
        return True

    def open_window(self, stream_id: int, size: int) -> None:
        """Allows the node to send `size` more bytes on a stream, or with 0 on the connection."""
        self._flush(_FRAME.pack(4 << 8 | _WINDOW_UPDATE, 0, stream_id) + size.to_bytes(4))

    def remove(self, call: Http2Call[Any, Any]) -> None:
        """Releases the stream of a finished call."""
        self._sending.pop(call, None)
        if self._calls.pop(call.stream_id, None) is not None and self.failure is None:
            with suppress(StreamClosedError):
                self._h2.reset_stream(call.stream_id, ErrorCodes.CANCEL)
            asyncio.get_running_loop().call_soon(self._send_all)
            self._close_if_drained()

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
        self.open_window(0, CONNECTION_WINDOW_BYTES)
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
        frames, start = self._partial, 0
        frames += data
        try:
            while len(frames) - start >= _FRAME.size and self.failure is None:
                head, flags, stream_id = _FRAME.unpack_from(frames, start)
                size, kind = head >> 8, head & 0xFF
                if size > FRAME_BYTES_MAX:
                    raise FrameTooLargeError(f"a frame of {size} bytes")
                if (end := start + _FRAME.size + size) > len(frames):
                    break
                if kind == _DATA:
                    self._receive(stream_id & _31_BITS, flags, frames[end - size : end])
                elif kind == _WINDOW_UPDATE:
                    self._allow(stream_id & _31_BITS, int.from_bytes(frames[end - size : end]))
                elif kind == _PING and not flags and size == 8:  # gRPC probes the bandwidth.
                    self._flush(_FRAME.pack(head, _ACK, 0) + frames[end - size : end])
                elif kind == _GOAWAY:
                    self._drain(frames[end - size : end])
                else:
                    for event in self._h2.receive_data(bytes(frames[start:end])):
                        self._handle(event)
                    self._flush()
                start = end
        except H2Error as error:
            self.fail(repr(error))
        del frames[:start]
        if self._sending:
            self._send_all()

    def _receive(self, stream_id: int, flags: int, payload: bytearray) -> None:
        size = len(payload)
        self._window_used_bytes += size
        if self._window_used_bytes >= CONNECTION_WINDOW_BYTES // 2:
            self.open_window(0, self._window_used_bytes)
            self._window_used_bytes = 0
        if flags & _PADDED:
            if not payload or payload[0] >= size:
                raise ProtocolError("the padding is longer than its frame")
            payload = payload[1 : size - payload[0]]
        if (call := self._calls.get(stream_id)) is not None:
            call.receive(payload, size)
        if flags & _END_STREAM and (call := self._calls.get(stream_id)) is not None:
            call.finish(missing_status())

    def _allow(self, stream_id: int, size: int) -> None:
        if not stream_id:
            self._send_window += size & _31_BITS
        elif (call := self._calls.get(stream_id)) is not None:
            call.send_window_change += size & _31_BITS

    def _drain(self, goaway: bytearray) -> None:
        """Fails the calls that the node has not accepted. A later GOAWAY may exclude more."""
        if len(goaway) < _GOAWAY_FIELDS.size:
            raise ProtocolError("a GOAWAY frame is too short")
        last_stream_id, error_code = _GOAWAY_FIELDS.unpack_from(goaway)
        details = f"{self._endpoint} sent GOAWAY with error code {error_code}"
        self._goaway = CallFailed(StatusCode.UNAVAILABLE, details)
        for call in list(self._sending):
            if not call.stream_id:
                call.finish(self._goaway)
        for call in list(self._calls.values()):
            if call.stream_id > last_stream_id & _31_BITS:
                call.finish(self._goaway)
        self._close_if_drained()

    def _close_if_drained(self) -> None:
        if self._goaway is not None and not self._calls:
            self.fail("the node sent GOAWAY")

    def _handle(self, event: events.Event) -> None:
        call = self._calls.get(getattr(event, "stream_id", 0))
        if isinstance(event, events.RemoteSettingsChanged):
            self._initial_stream_window = self._h2.remote_settings.initial_window_size
            self.is_established = True
            self.handshake_ended.set()
        elif call is None:
            return
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            headers = dict(event.headers)
            if event.stream_ended is not None or not is_grpc_response(headers):
                call.finish(status_of_headers(headers))
        elif isinstance(event, events.StreamReset):
            call.finish(status_of_reset(event.error_code))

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
            if (size := self._room(call)) <= 0:
                return False
            self._send_frame(call, call.unsent[:size])
            del call.unsent[:size]
        if call.ends_after_unsent:
            h2.end_stream(call.stream_id)
        return True

    def _room(self, call: Http2Call[Any, Any]) -> int:
        """Returns how large the call's next frame may be."""
        if self._is_paused:
            return 0
        stream_window = self._initial_stream_window + call.send_window_change
        return min(stream_window, self._send_window, self._h2.max_outbound_frame_size)

    def _send_frame(self, call: Http2Call[Any, Any], payload: bytes | bytearray) -> None:
        size = len(payload)
        self._send_window -= size
        call.send_window_change -= size
        self._flush(_FRAME.pack(size << 8 | _DATA, 0, call.stream_id) + payload)

    def _flush(self, frame: bytes = b"") -> None:
        """Writes the frames that h2 has prepared, and then `frame`."""
        data = self._h2.data_to_send() + frame
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def _ping(self) -> None:
        if self._awaits_ping_reply:
            self.fail(f"no reply to a ping within {KEEPALIVE_S:g} s")
            return
        self._awaits_ping_reply = True
        self._h2.ping(bytes(8))
        self._flush()
        self._keepalive = asyncio.get_running_loop().call_later(KEEPALIVE_S, self._ping)
