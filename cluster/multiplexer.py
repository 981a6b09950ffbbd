"""Multiplexes streams over one connection between two nodes, with flow control per stream.

Each message has a stream number, a kind and a payload. The side that opened the connection opens a
stream by sending on a new number, and numbers only increase. Either side ends a stream with
`_CLOSED`.

The messages of one iteration of the event loop share a frame (frames.py), which has the number 0
and lists them with their lengths. Release 0.5 and earlier ignore that number, and a node must still
greet them to learn that they are too old (old_peers.py). Each message therefore has its own frame
until the other end has sent a list; both begin with an empty one.

The connection is always read. A stream sends only while it has credit, which starts at WINDOW_BYTES
and is replenished as its reader consumes messages. A slow reader therefore blocks only its own
stream, and never has more than one window plus one message queued.

frames.py explains why nodes do not use gRPC or HTTP/2. A connection per stream would mean hundreds
of connections for a reader of many partitions.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from cluster.buffers import VIEW_BYTES_MIN, Buffer, Buffers, Encoded
from cluster.frames import Frames, wake
from cluster.loop_pass import Stage, running_pass
from cluster.pump import Pump, Wait

WINDOW_BYTES = 256 << 10
_HEAD = struct.Struct("<QB")  # number and kind
_HEAD_BYTES = _HEAD.size
_LIST_HEAD = _HEAD.pack(0, 0)
_ITEM = struct.Struct("<QBI")  # number, kind and length
_ITEM_BYTES = _ITEM.size
_LIST_BYTES = 64 << 10  # A list of this size is sent at once.
_BYTES = struct.Struct("<I")
_CREDIT, _CLOSED = 254, 255  # control kinds; lower values are for the streams' users


class Multiplexer:
    """Either end of a connection. `accept` receives each stream that the other end opens."""

    def __init__(
        self, frames: Frames, *, accept: Callable[[SharedStream], None] | None = None
    ) -> None:
        self.frames = frames
        self._accept = accept
        self._streams: dict[int, SharedStream] = {}
        self._last_number = 0
        self.large_turn = asyncio.Lock()  # Its holder sends the next large message.
        self._sends_lists = False
        self._list: list[Buffer] = []  # the head and the payload of each message
        self._list_bytes = 0
        self._pass = running_pass()
        frames.sink = self._on_frame
        frames.on_lost.append(self._on_connection_lost)
        if accept is None:
            frames.send(_LIST_HEAD)

    def open(self) -> SharedStream:
        """Opens a stream. The other end learns of it from its first message."""
        return self._new_stream(self._last_number + 1)

    def forget(self, number: int) -> None:
        self._streams.pop(number, None)

    def _new_stream(self, number: int) -> SharedStream:
        self._last_number = number
        stream = self._streams[number] = SharedStream(self, number)
        if self.frames.lost:
            self._on_connection_lost()
        return stream

    def post(self, number: int, kind: int, data: Encoded = b"") -> None:
        """Adds a message to the next frame."""
        parts = data.parts if isinstance(data, Buffers) else (data,)
        if not self._sends_lists:
            self.frames.send(_HEAD.pack(number, kind), *parts)
            return
        if not self._list:
            self._pass.add(Stage.WRITE, self._send_list)
        self._list += _ITEM.pack(number, kind, len(data)), *parts
        self._list_bytes += _ITEM_BYTES + len(data)
        if self._list_bytes >= _LIST_BYTES:
            self._send_list()

    def _send_list(self) -> None:
        if self._list:
            parts, self._list = self._list, []
            self._list_bytes = 0
            self.frames.send(_LIST_HEAD, *parts)

    def _on_frame(self, frame: Buffer) -> None:
        """Raises ValueError or struct.error, which close the connection."""
        number, kind = _HEAD.unpack_from(frame)
        if number:
            if stream := self._streams.get(number) or self._accept_stream(number):
                stream.take(kind, frame[_HEAD_BYTES:])
            return
        if not self._sends_lists and self._accept is not None:
            self.frames.send(_LIST_HEAD)
        self._sends_lists = True
        end = _HEAD_BYTES
        while end < len(frame):
            number, kind, size = _ITEM.unpack_from(frame, end)
            end += _ITEM_BYTES + size
            if end > len(frame):
                raise ValueError(f"a message of stream {number} is longer than its frame")
            if stream := self._streams.get(number) or self._accept_stream(number):
                stream.take(kind, frame[end - size : end])

    def _accept_stream(self, number: int) -> SharedStream | None:
        """Returns None for a late message of a stream that was closed locally."""
        if self._accept is None or number <= self._last_number:
            return None
        stream = self._new_stream(number)
        self._accept(stream)
        return stream

    def _on_connection_lost(self) -> None:
        why = str(self.frames.why_lost or "the peer closed the connection")
        for stream in list(self._streams.values()):
            stream.ended(why)


class SharedStream:
    """An ordered, bidirectional stream of messages, each with a kind below 254. A large message
    arrives as a view of its frame.

    One task may wait in `receive` or `dispatch`, and another in `drained`. `on_end` is called when
    the other end closes the stream or the connection is lost.
    """

    def __init__(self, owner: Multiplexer, number: int) -> None:
        self.on_end: Callable[[], object] | None = None
        self.sent_messages = 0  # The later ones have certainly not left this node.
        self._owner = owner
        self._post = partial(owner.post, number)
        self._number = number
        self._end_reason: str | None = None
        self._credit_bytes = WINDOW_BYTES  # the last message sent may overdraw it
        self._held: deque[tuple[int, Encoded]] = deque()  # messages waiting for credit
        self._queue: deque[tuple[int, Buffer]] = deque()
        self._queued_bytes = 0
        self._consumed_bytes = 0  # not yet returned as credit
        self._pump: Pump | None = None  # set by `dispatch`
        self._receiver: asyncio.Future[None] | None = None
        self._sender: asyncio.Future[None] | None = None

    def send(self, kind: int, data: Encoded) -> Wait | None:
        """Sends one message, or drops it if the stream has ended. It never blocks, so a caller that
        sends many must observe the result."""
        if self._end_reason is not None:
            return self.drained
        if self._credit_bytes > 0:
            self._credit_bytes -= _HEAD_BYTES + len(data)
            self.sent_messages += 1
            self._post(kind, data)
        else:
            self._held.append((kind, data))
        return None if self._credit_bytes > 0 else self.drained

    async def send_large(self, kind: int, data: Encoded) -> None:
        """Sends a message once the connection's buffer is low. Large messages of many streams would
        otherwise pile up there, ahead of all small ones. Raises ConnectionError."""
        async with self._owner.large_turn:
            await self._owner.frames.drained()
            self.send(kind, data)

    async def drained(self) -> None:
        """Waits until the stream has credit. Raises ConnectionError if it has ended."""
        while self._credit_bytes <= 0 and self._end_reason is None:
            assert self._sender is None, "two tasks wait for room"
            self._sender = asyncio.get_running_loop().create_future()
            try:
                await self._sender
            finally:
                self._sender = None
        self._raise_if_ended()

    async def receive(self) -> tuple[int, Buffer]:
        """Returns the next (kind, message). Raises ConnectionError once the stream has ended and
        its queue is empty."""
        while not self._queue:
            self._raise_if_ended()
            assert self._receiver is None, "two tasks wait for a message"
            self._receiver = asyncio.get_running_loop().create_future()
            try:
                await self._receiver
            finally:
                self._receiver = None
        return self._pop()

    async def dispatch[M](
        self, decode: Callable[[int, Buffer], M], handle: Callable[[M], Wait | None]
    ) -> NoReturn:
        """Decodes each kind and message as it arrives, and calls `handle` with the result. Raises
        the errors of these functions and of `receive`."""

        def handle_queued() -> Wait | None:
            while self._queue:
                if (wait := handle(decode(*self._pop()))) is not None:
                    return wait
            return None if self._end_reason is None else self.receive

        self._pump = Pump()
        await self._pump.run(handle_queued)

    def _pop(self) -> tuple[int, Buffer]:
        kind, data = self._queue.popleft()
        size = _HEAD_BYTES + len(data)
        self._queued_bytes -= size
        self._consumed_bytes += size
        if self._consumed_bytes >= WINDOW_BYTES // 2 and self._end_reason is None:
            self._post(_CREDIT, _BYTES.pack(self._consumed_bytes))
            self._consumed_bytes = 0
        return kind, data

    def close(self) -> None:
        """Closes the stream. Messages that have already arrived can still be received."""
        if self._end_reason is None:
            self._post(_CLOSED)
            self._end("the stream was closed")

    # --- input from the other end ----------------------------------------------------------------

    def take(self, kind: int, data: Buffer) -> None:
        """Handles an incoming message. Raises ValueError, which closes the connection."""
        if kind < _CREDIT:
            if type(data) is memoryview and len(data) < VIEW_BYTES_MIN:
                data = data.tobytes()  # It would keep a large frame in memory.
            if self._queued_bytes >= WINDOW_BYTES:
                raise ValueError(f"stream {self._number} sent more than its window")
            self._queue.append((kind, data))
            self._queued_bytes += _HEAD_BYTES + len(data)
            if self._pump is not None:
                self._pump.advance()
            elif self._receiver is not None and not self._receiver.done():
                self._receiver.set_result(None)
        elif kind == _CREDIT:
            self._credit_bytes += _BYTES.unpack(data)[0]
            while self._held and self._credit_bytes > 0:
                self.send(*self._held.popleft())
            if self._credit_bytes > 0:
                wake(self._sender)
        else:
            self.ended("the peer closed the stream")

    def ended(self, why: str) -> None:
        if self._end_reason is None:
            self._end(why)
            if self.on_end is not None:
                self.on_end()

    def _end(self, why: str) -> None:
        self._end_reason = why
        self._owner.forget(self._number)
        self._held.clear()
        wake(self._receiver)
        wake(self._sender)
        if self._pump is not None:  # A handler may be closing its own stream.
            asyncio.get_running_loop().call_soon(self._pump.advance)

    def _raise_if_ended(self) -> None:
        if self._end_reason is not None:
            raise ConnectionError(self._end_reason)
