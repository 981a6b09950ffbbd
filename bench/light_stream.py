"""Sends one serialized request again and again on a gRPC stream, at almost no cost to the client.

grpcio takes about as long per message in the client as in the node. On a small machine that leaves
no core for a second worker, so this speaks the little of HTTP/2 (RFC 9113) that one stream needs.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from typing import cast

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_ACK = _END_STREAM = 1
_END_HEADERS = 4
_INITIAL_WINDOW_SETTING = 4
_DEFAULT_WINDOW, _LARGE_WINDOW = 65_535, 1 << 30
_FRAME_BYTES_MAX = 16_384
_FRAME_HEAD = struct.Struct(">BHBBI")  # The length has 24 bits.
_MESSAGE_HEAD = struct.Struct(">BI")
_STREAM = 1


class LightStream(asyncio.Protocol):
    """Keeps `in_flight` requests outstanding while `on_response` returns True.

    `done` ends once all of them are answered, or with ConnectionError or what `on_response` raised.
    """

    def __init__(
        self, path: str, request: bytes, in_flight: int, on_response: Callable[[bytes], bool]
    ) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        message = _MESSAGE_HEAD.pack(0, len(request)) + request
        assert len(message) <= _FRAME_BYTES_MAX, "a request must fit in one frame"
        self._path = path
        self._request, self._request_bytes = _frame(_DATA, 0, _STREAM, message), len(message)
        self._on_response = on_response
        self._unsent, self._outstanding = in_flight, 0
        self._initial_window = _DEFAULT_WINDOW
        self._credit = {0: _DEFAULT_WINDOW, _STREAM: _DEFAULT_WINDOW}  # 0 is the connection.
        self._frames = self._messages = b""
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        headers = {":method": "POST", ":scheme": "http", ":path": self._path, ":authority": "bench"}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        literals = "".join(f"\0{chr(len(k))}{k}{chr(len(v))}{v}" for k, v in headers.items())
        self._transport.write(
            _PREFACE
            + _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW_SETTING, _LARGE_WINDOW))
            + _frame(_WINDOW_UPDATE, 0, 0, _LARGE_WINDOW.to_bytes(4))
            + _frame(_HEADERS, _END_HEADERS, _STREAM, literals.encode())
        )
        self._send()

    def connection_lost(self, error: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(error or ConnectionError("the node closed the connection"))

    def data_received(self, data: bytes) -> None:
        frames, at = self._frames + data, 0
        while len(frames) - at >= _FRAME_HEAD.size:
            high, low, kind, flags, stream = _FRAME_HEAD.unpack_from(frames, at)
            end = at + _FRAME_HEAD.size + (high << 16 | low)
            if end > len(frames):
                break
            self._take(kind, flags, stream, frames[at + _FRAME_HEAD.size : end])
            at = end
        self._frames = frames[at:]
        self._send()
        if not (self._unsent or self._outstanding or self.done.done()):
            self.done.set_result(None)

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _DATA:
            self._take_messages(payload)
        elif kind == _WINDOW_UPDATE:
            self._credit[stream] += int.from_bytes(payload)
        elif kind == _PING and not flags & _ACK:
            self._transport.write(_frame(_PING, _ACK, 0, payload))
        elif kind == _SETTINGS and not flags & _ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            window = settings.get(_INITIAL_WINDOW_SETTING, self._initial_window)
            self._credit[_STREAM] += window - self._initial_window
            self._initial_window = window
            self._transport.write(_frame(_SETTINGS, _ACK, 0, b""))
        elif kind in (_RESET, _GOAWAY) or (kind == _HEADERS and flags & _END_STREAM):
            self.connection_lost(ConnectionError(f"the node ended the stream: {payload!r}"))

    def _take_messages(self, payload: bytes) -> None:
        self._messages += payload
        while len(self._messages) >= _MESSAGE_HEAD.size:
            end = _MESSAGE_HEAD.size + _MESSAGE_HEAD.unpack_from(self._messages)[1]
            if end > len(self._messages):
                return
            response, self._messages = (
                self._messages[_MESSAGE_HEAD.size : end],
                self._messages[end:],
            )
            self._outstanding -= 1
            try:
                self._unsent += self._on_response(response)
            except Exception as error:
                self.connection_lost(error)

    def _send(self) -> None:
        count = min(self._unsent, min(self._credit.values()) // self._request_bytes)
        if count > 0:
            self._transport.write(self._request * count)
            self._unsent -= count
            self._outstanding += count
            for stream in self._credit:
                self._credit[stream] -= count * self._request_bytes


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME_HEAD.pack(0, len(payload), kind, flags, stream) + payload
