"""Framing for both ends of a TCP connection between two nodes.

A frame starts with three little-endian 4-byte fields: the payload's length, its complement and its
CRC-32C. The payload follows, and transport.py and peer_server.py define its meaning.

TCP's checksum misses one in 65,536 corrupt packets, and a flipped bit in an acknowledgement could
commit an entry that no disk holds. A corrupt frame closes its connection, which every user
tolerates. The complement (as in RFC 1951, 3.2.4) exposes a corrupt length immediately, instead of
after that many bytes have arrived.

Nodes do not use gRPC among themselves because of latency. Each acknowledgement waits for four
messages, and a round trip takes 0.21 to 0.30 ms on a grpc.aio stream against 0.03 ms with frames
(measured on two cores). Clients do use gRPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import socket
import struct
import sys
import termios
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from google_crc32c import extend as extend_crc32c
from google_crc32c import value as crc32c

from cluster.buffers import VIEW_BYTES_MIN, Buffer
from cluster.interfaces import PeerAbsent, PeerError
from cluster.peer_tls import PeerTls, PeerTlsError
from cluster.tls_stream import TlsFailed, TlsStream, starts_like_tls
from cluster.worker_address import Preamble

logger = logging.getLogger(__name__)

FRAME_BYTES_MAX = 256 << 20
_HEADER = struct.Struct("<III")
_HEADER_BYTES = _HEADER.size
_pack, _unpack = _HEADER.pack, _HEADER.unpack_from
_ONES = 0xFFFFFFFF
_JOINED_BYTES_MAX = 16 << 10  # below this, copying a frame is cheaper than a second buffer
QUEUED_BYTES_MAX = 256 << 10
_READ_BYTES_MAX = 1 << 20  # then yield to other connections; uvloop may read 8 MB at once
# How long sent bytes may stay unacknowledged or unread. The default is long because a slow reader
# is not a dead one. `give_up_unread` selects the short limit for connections that are always read.
_UNREAD_MS, _SILENCE_MS = 300_000, 2_000
HANDSHAKE_TIMEOUT_S = 5.0

Sink = Callable[[Buffer], None]


class DamagedFrame(Exception):
    """A frame failed its length or CRC check."""


class UnexpectedTls(Exception):
    """A peer began a TLS handshake with a node that has no certificate."""


class Frames(asyncio.Protocol):
    """One framed connection.

    Incoming frames are queued for `receive`. If `sink` is set, they are instead passed to it from
    the event loop's callback, a large one as a view of the received bytes. If the sink raises, the
    connection closes and `why_lost` holds the error. Reading pauses while more than
    `queued_bytes_max` bytes, including headers, are queued. Exceeding `queued_frames_max` closes
    the connection.

    Each `on_lost` callback runs once when the connection ends, whichever side ended it. `on_damage`
    runs before them if the cause is a corrupt frame. One task may wait in `receive` and another in
    `drained`.
    """

    def __init__(
        self,
        *,
        connected: Callable[[Frames], None] | None = None,
        on_damage: Callable[[], None] = lambda: None,
    ) -> None:
        self.sink: Sink | None = None
        self.on_lost: list[Callable[[], object]] = []
        self.frame_bytes_max = FRAME_BYTES_MAX  # a longer incoming frame closes the connection
        self.lost = False
        self.why_lost: BaseException | None = None
        self.queued_bytes_max = QUEUED_BYTES_MAX
        self.queued_frames_max = sys.maxsize
        self.sent_bytes = 0
        self.tls: TlsStream | None = None
        self._connected = connected
        self._on_damage = on_damage
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._needed_bytes = 0  # the buffer size at which parsing can continue
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._read_bytes = 0  # since reading last yielded
        self._reading_paused = False
        self.is_backed_up = False  # the write buffer is above its high-water mark
        self._closing_gracefully = False  # further input is discarded
        self._receiver: asyncio.Future[None] | None = None  # awaited for the next frame
        self._sender: asyncio.Future[None] | None = None  # awaited for buffer space

    # --- sending ---------------------------------------------------------------------------------

    def send(self, data: bytes, *more: Buffer) -> None:
        """Sends the parts as one frame. It never blocks, and drops the frame after a disconnect."""
        if self._transport is None:
            return
        size = len(data)
        crc = crc32c(data)
        for part in more:
            size += len(part)
            crc = extend_crc32c(crc, part)
        assert size <= FRAME_BYTES_MAX, f"a frame of {size} bytes"
        self.sent_bytes += _HEADER_BYTES + size
        parts = _pack(size, size ^ _ONES, crc), data, *more
        if size <= _JOINED_BYTES_MAX:
            self._transport.write(b"".join(parts))
        else:
            self._transport.writelines(parts)

    @property
    def unsent_bytes(self) -> int:
        """The bytes passed to `send` that the kernel has not accepted yet."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    @property
    def wire_bytes(self) -> int:
        """Returns `sent_bytes` plus the overhead of TLS, which the unsent bytes also include."""
        return self.sent_bytes + (0 if self.tls is None else self.tls.overhead_bytes)

    def unacknowledged_bytes(self) -> int:
        """Returns the bytes in the kernel's send queue, or 0 if the platform cannot tell."""
        if self.lost or self._transport is None:
            return 0
        descriptor = self._transport.get_extra_info("socket").fileno()
        try:
            answer = fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4))
        except OSError:
            return 0
        return int.from_bytes(answer, sys.byteorder)

    async def handshake(self) -> None:
        """Returns when TLS is established. Raises ConnectionError."""
        assert self.tls is not None
        self.tls.on_ready = lambda: wake(self._receiver)
        while not self.tls.is_ready or self.lost:
            self._raise_if_lost()
            await self._wait_for_input()

    async def drained(self) -> None:
        """Waits until the write buffer is low. Raises ConnectionError after a disconnect."""
        while self.is_backed_up and not self.lost:
            assert self._sender is None, "two tasks wait for room"
            self._sender = asyncio.get_running_loop().create_future()
            try:
                await self._sender
            finally:
                self._sender = None
        self._raise_if_lost()

    def give_up_unread(self) -> None:
        """Shortens the timeout for unread data. Use it where a live peer reads continuously."""
        self._set_unread_ms(_SILENCE_MS)

    async def part(self, *, within_s: float) -> None:
        """Half-closes, waits up to `within_s` for the peer to close, and then closes.

        Closing with unread input would send a reset, which can overtake the data already sent.
        """
        if self.lost or self._transport is None:
            return
        self._closing_gracefully = True
        self._buffer.clear()
        self._queue.clear()
        self._queued_bytes = 0
        self._resume_reading()
        self._transport.write_eof()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not self.lost:
                    await self._wait_for_input()
        self.close()

    def close(self) -> None:
        """Closes the connection after flushing what was sent."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    # --- receiving -------------------------------------------------------------------------------

    async def receive(self) -> bytes:
        """Returns the next frame. Only one task may wait at a time.

        Raises ConnectionError once the connection has ended and the queue is empty.
        """
        while not self._queue:
            self._raise_if_lost()
            await self._wait_for_input()
        frame = self._queue.popleft()
        self._queued_bytes -= _HEADER_BYTES + len(frame)
        if self._queued_bytes <= self.queued_bytes_max:
            self._resume_reading()
        return frame

    def _resume_reading(self) -> None:
        if self._reading_paused and not self.lost:
            self._reading_paused = False
            assert self._transport is not None
            self._transport.resume_reading()

    def _enqueue(self, frame: bytes) -> None:
        if len(self._queue) >= self.queued_frames_max:
            raise ValueError(f"more than {self.queued_frames_max} frames wait")
        self._queue.append(frame)
        self._queued_bytes += _HEADER_BYTES + len(frame)
        if self._queued_bytes > self.queued_bytes_max and not self._reading_paused:
            self._reading_paused = True
            assert self._transport is not None
            self._transport.pause_reading()
        wake(self._receiver)

    def _raise_if_lost(self) -> None:
        if self.lost:
            raise ConnectionError(str(self.why_lost or "the peer closed the connection"))

    async def _wait_for_input(self) -> None:
        assert self._receiver is None, "two tasks wait for a frame"
        self._receiver = asyncio.get_running_loop().create_future()
        try:
            await self._receiver
        finally:
            self._receiver = None

    # --- asyncio.Protocol ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's is not a subclass
        self.tls = transport if isinstance(transport, TlsStream) else None
        self._keep_alive()
        if self._connected is not None:
            self._connected(self)

    def connection_lost(self, error: Exception | None) -> None:
        self.lost, self._transport = True, None
        self.why_lost = self.why_lost or error
        self._buffer.clear()
        wake(self._receiver)
        wake(self._sender)
        for callback in self.on_lost:
            callback()

    def data_received(self, data: bytes) -> None:
        """Parses and delivers frames. It is one function to avoid calls on this hot path."""
        if self._closing_gracefully:
            return
        whole: bytes | memoryview = data
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes:
                return
            whole, self._buffer = memoryview(self._buffer), bytearray()
        at, end = 0, len(whole)
        self._needed_bytes = _HEADER_BYTES
        try:
            while end - at >= _HEADER_BYTES:
                size, complement, crc = _unpack(whole, at)
                if size ^ complement != _ONES:
                    raise self._bad_length(bytes(whole[at : at + _HEADER_BYTES]))
                if size > self.frame_bytes_max:
                    raise ValueError(f"a frame of {size} bytes")
                begin = at + _HEADER_BYTES
                if begin + size > end:
                    self._needed_bytes += size
                    break
                at = begin + size
                frame: Buffer
                if size >= VIEW_BYTES_MIN:
                    frame = memoryview(whole)[begin:at]
                elif type(frame := whole[begin:at]) is memoryview:
                    frame = frame.tobytes()
                if crc32c(frame) != crc:
                    raise DamagedFrame(f"a damaged frame of {size} bytes")
                if self.sink is not None:
                    self.sink(frame)
                else:
                    self._enqueue(bytes(frame))
        except Exception as error:  # including the sink's errors
            self._fail(error)
        else:
            if at < end:
                self._buffer += whole[at:]
            self._read_bytes += len(data)
            if self._read_bytes >= _READ_BYTES_MAX and self._transport is not None:
                self._transport.pause_reading()
                asyncio.get_running_loop().call_soon(self._resume_after_yield)

    def _bad_length(self, header: bytes) -> Exception:
        if not self.sent_bytes and starts_like_tls(header):
            return UnexpectedTls("it uses TLS, and this node has no tls_cert_file")
        return DamagedFrame("a frame of damaged length")

    def _resume_after_yield(self) -> None:
        self._read_bytes = 0
        if self._transport is not None and not self._reading_paused:
            self._transport.resume_reading()

    def _fail(self, error: Exception) -> None:
        self.why_lost = error.with_traceback(None)  # the traceback would keep the data alive
        if isinstance(error, DamagedFrame | UnexpectedTls):
            logger.warning("the connection to %s is closed: %s", self.peer_address(), error)
        if isinstance(error, DamagedFrame):
            self._on_damage()
        self.abort()

    def pause_writing(self) -> None:
        self.is_backed_up = True

    def resume_writing(self) -> None:
        self.is_backed_up = False
        wake(self._sender)

    # --- the socket ------------------------------------------------------------------------------

    def peer_address(self) -> str:
        name = None if self._transport is None else self._transport.get_extra_info("peername")
        return ":".join(map(str, name[:2])) if name else "a peer"

    def _keep_alive(self) -> None:
        """Enables keepalives to detect dead idle peers. The event loop sets TCP_NODELAY itself."""
        self._set_option(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            self._set_option(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            self._set_option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
            self._set_option(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 2)
        self._set_unread_ms(_UNREAD_MS)

    def _set_unread_ms(self, ms: int) -> None:
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            self._set_option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, ms)

    def _set_option(self, level: int, option: int, value: int) -> None:
        if not self.lost and self._transport is not None:
            self._transport.get_extra_info("socket").setsockopt(level, option, value)


async def connect(
    addresses: Sequence[str],
    port: int,
    *,
    timeout_s: float,
    on_damage: Callable[[], None] = lambda: None,
    tls: PeerTls | None = None,
    worker: int = 0,
) -> Frames:
    """Connects to the first address that accepts, allowing `timeout_s` for each. Raises PeerError
    UNREACHABLE."""
    loop = asyncio.get_running_loop()
    last_error = "no address"
    refusals = 0
    for address in addresses:
        frames = Frames(on_damage=on_damage)
        protocol = tls.dial_peer(frames) if tls is not None and tls.dials_with_tls else frames
        first = Preamble(protocol, worker) if worker else protocol
        try:
            async with asyncio.timeout(timeout_s):
                await loop.create_connection(partial(_itself, first), address, port)
        except TimeoutError:
            last_error = f"{address}:{port} did not take the connection"
        except (OSError, OverflowError) as error:
            last_error = f"{address}:{port}: {error}"
            refusals += isinstance(error, ConnectionRefusedError)
        else:
            if protocol is not frames:
                await _finish_handshake(frames, f"{address}:{port}")
            return frames
    if addresses and refusals == len(addresses):
        raise PeerAbsent(last_error)
    raise PeerError("UNREACHABLE", last_error)


def _itself(protocol: asyncio.Protocol) -> asyncio.Protocol:
    return protocol


async def _finish_handshake(frames: Frames, endpoint: str) -> None:
    """Raises PeerError. The connection is closed unless the handshake succeeds."""
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await frames.handshake()
    except TimeoutError:
        frames.abort()
        raise PeerError("UNREACHABLE", f"{endpoint} does not answer the TLS handshake") from None
    except ConnectionError:
        if isinstance(frames.why_lost, TlsFailed):
            raise PeerTlsError(endpoint, frames.why_lost) from None
        cause = (
            "it closed the connection during the handshake; it may have no tls_cert_file, or the"
            " worker may be down"
        )
        raise PeerTlsError(endpoint, cause) from None
    except asyncio.CancelledError:
        frames.abort()
        raise


def encode_frame(data: bytes) -> bytes:
    return _pack(len(data), len(data) ^ _ONES, crc32c(data)) + data


def wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)
