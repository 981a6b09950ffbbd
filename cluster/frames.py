"""Frames over one TCP connection between two nodes: the length, its complement and the CRC-32C of
what follows, 4 bytes each, little-endian; then as many bytes. Both ends; what the frames say is
transport.py's and peer_server.py's.

TCP's own checksum lets one damaged packet in 65,536 pass, and a bit that flips in an
acknowledgement would commit what no disk has. A damaged frame ends its connection, which every user
of it survives. The length has its complement beside it (as in RFC 1951, 3.2.4), so that a damaged
one is noticed at once and not when as many bytes have come.

Why not gRPC between nodes: each acknowledgement waits for four messages, and one there and one back
take 0.21 to 0.30 ms over a stream of grpc.aio, 0.03 ms as frames (measured on two cores). Clients
are served by gRPC.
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

from cluster.interfaces import PeerError
from cluster.peer_tls import PeerTls, PeerTlsError
from cluster.tls_stream import TlsFailed, TlsStream, starts_like_tls

logger = logging.getLogger(__name__)

FRAME_BYTES_MAX = 256 << 20
_HEADER = struct.Struct("<III")
_HEADER_BYTES = _HEADER.size
_pack, _unpack = _HEADER.pack, _HEADER.unpack_from
_ONES = 0xFFFFFFFF
_JOINED_BYTES_MAX = 16 << 10  # below it copying a frame is cheaper than a second buffer
QUEUED_BYTES_MAX = 256 << 10
_READ_BYTES_MAX = 1 << 20  # then others have their turn: uvloop may read 8 MB in one go
# How long the peer's kernel may leave bytes unanswered, or the peer unread: a slow reader is not a
# dead one. Connections that are always read are given up sooner, see `give_up_unread`.
_UNREAD_MS, _SILENCE_MS = 300_000, 2_000
HANDSHAKE_TIMEOUT_S = 5.0

Sink = Callable[[bytes], None]


class DamagedFrame(Exception):
    """What came is not what was sent."""


class UnexpectedTls(Exception):
    """A peer began a TLS handshake with a node that has no certificate."""


class Frames(asyncio.Protocol):
    """What comes in is queued for `receive`; or handed to `sink`, if set, within the event loop's
    callback. A sink that raises ends the connection; its error is what `why_lost` tells. When
    `queued_bytes_max`, headers included, are received and not taken, nothing more is read. More
    than `queued_frames_max` of them end the connection.

    `on_lost` are called once, when the connection is over, whoever ended it; `on_damage` before
    that, if it ends because a frame arrived damaged. One task may wait in `receive` and another one
    in `drained`."""

    def __init__(
        self,
        *,
        connected: Callable[[Frames], None] | None = None,
        on_damage: Callable[[], None] = lambda: None,
    ) -> None:
        self.sink: Sink | None = None
        self.on_lost: list[Callable[[], object]] = []
        self.frame_bytes_max = FRAME_BYTES_MAX  # of what comes; a longer one ends the connection
        self.lost = False
        self.why_lost: BaseException | None = None
        self.queued_bytes_max = QUEUED_BYTES_MAX
        self.queued_frames_max = sys.maxsize
        self.sent_bytes = 0
        self.tls: TlsStream | None = None
        self._connected = connected
        self._on_damage = on_damage
        self._transport: asyncio.Transport | None = None
        self._posted: list[bytes] = []
        self._posted_bytes = 0
        self._buffer = bytearray()
        self._wanted = 0  # bytes that the buffer must hold before looking at it again
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._read_bytes = 0  # since reading was last interrupted
        self._reading_paused = False
        self.is_backed_up = False  # more than a little is unsent
        self._parting = False  # what still comes is not looked at
        self._receiver: asyncio.Future[None] | None = None  # the task that waits for a frame
        self._sender: asyncio.Future[None] | None = None  # the one that waits for room

    # --- sending ---------------------------------------------------------------------------------

    def send(self, data: bytes, *more: bytes) -> None:
        """One frame, made of the parts. Never blocks; dropped when the connection is over."""
        size = len(data)
        if more or self._posted or size > _JOINED_BYTES_MAX:
            self._put((data, *more))
            self._leave()
        elif self._transport is not None:  # a small message alone, as most of Raft's are
            self.sent_bytes += _HEADER_BYTES + size
            self._transport.write(_pack(size, size ^ _ONES, crc32c(data)) + data)

    def post(self, *parts: bytes) -> None:
        """The same, but it leaves with all others that are posted in this turn of the loop: a write
        costs more than a small frame does."""
        if not self._posted:
            asyncio.get_running_loop().call_soon(self._leave)
        self._put(parts)

    def _put(self, parts: tuple[bytes, ...]) -> None:
        size = crc = 0
        for part in parts:
            size += len(part)
            crc = extend_crc32c(crc, part)
        assert size <= FRAME_BYTES_MAX, f"a frame of {size} bytes"
        self._posted_bytes += _HEADER_BYTES + size
        self._posted += (_pack(size, size ^ _ONES, crc), *parts)

    def _leave(self) -> None:
        posted, self._posted = self._posted, []
        size, self._posted_bytes = self._posted_bytes, 0
        if self._transport is None or not posted:
            return
        self.sent_bytes += size
        if size <= _JOINED_BYTES_MAX:
            self._transport.write(b"".join(posted))
        else:
            self._transport.writelines(posted)

    @property
    def unsent_bytes(self) -> int:
        """Handed over by `send` and not taken by the network yet."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    @property
    def wire_bytes(self) -> int:
        """Returns `sent_bytes` plus the overhead of TLS, which the unsent bytes also include."""
        return self.sent_bytes + (0 if self.tls is None else self.tls.overhead_bytes)

    def unacknowledged_bytes(self) -> int:
        """Taken by this machine's network and not yet by the peer's; 0 where nobody can tell."""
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
            self._check()
            await self._news()

    async def drained(self) -> None:
        """Returns when little is unsent. Raises ConnectionError when the connection is over."""
        while self.is_backed_up and not self.lost:
            assert self._sender is None, "two tasks wait for room"
            self._sender = asyncio.get_running_loop().create_future()
            try:
                await self._sender
            finally:
                self._sender = None
        self._check()

    def give_up_unread(self) -> None:
        """The peer reads this connection at all times: one that does not is gone."""
        self._set_unread_ms(_SILENCE_MS)

    async def part(self, *, within_s: float) -> None:
        """Close when the peer has read what was sent and closed, or the time is over. To close with
        unread bytes would be a reset, which may overtake what was sent."""
        if self.lost or self._transport is None:
            return
        self._parting = True
        self._buffer.clear()
        self._queue.clear()
        self._queued_bytes = 0
        self._resume_reading()
        self._transport.write_eof()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not self.lost:
                    await self._news()
        self.close()

    def close(self) -> None:
        """What was sent still leaves."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    # --- receiving -------------------------------------------------------------------------------

    async def receive(self) -> bytes:
        """The next frame. Raises ConnectionError when the connection is over and all is taken. For
        one task at a time."""
        while not self._queue:
            self._check()
            await self._news()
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

    def _keep(self, frame: bytes) -> None:
        if len(self._queue) >= self.queued_frames_max:
            raise ValueError(f"more than {self.queued_frames_max} frames wait")
        self._queue.append(frame)
        self._queued_bytes += _HEADER_BYTES + len(frame)
        if self._queued_bytes > self.queued_bytes_max and not self._reading_paused:
            self._reading_paused = True
            assert self._transport is not None
            self._transport.pause_reading()
        wake(self._receiver)

    def _check(self) -> None:
        if self.lost:
            raise ConnectionError(str(self.why_lost or "the peer closed the connection"))

    async def _news(self) -> None:
        assert self._receiver is None, "two tasks wait for a frame"
        self._receiver = asyncio.get_running_loop().create_future()
        try:
            await self._receiver
        finally:
            self._receiver = None

    # --- asyncio.Protocol ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's is no subclass of it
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
        for told in self.on_lost:
            told()

    def data_received(self, data: bytes) -> None:
        """One function, because each call counts here."""
        if self._parting:
            return
        whole: bytes | memoryview = data
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._wanted:
                return
            whole, self._buffer = memoryview(self._buffer), bytearray()
        at, end = 0, len(whole)
        self._wanted = _HEADER_BYTES
        try:
            while end - at >= _HEADER_BYTES:
                size, complement, crc = _unpack(whole, at)
                if size ^ complement != _ONES:
                    raise self._bad_length(bytes(whole[at : at + _HEADER_BYTES]))
                if size > self.frame_bytes_max:
                    raise ValueError(f"a frame of {size} bytes")
                begin = at + _HEADER_BYTES
                if begin + size > end:
                    self._wanted += size
                    break
                at = begin + size
                frame = whole[begin:at]
                if type(frame) is memoryview:
                    frame = frame.tobytes()
                if crc32c(frame) != crc:
                    raise DamagedFrame(f"a damaged frame of {size} bytes")
                if self.sink is not None:
                    self.sink(frame)
                else:
                    self._keep(frame)
        except Exception as error:  # also the sink's
            self._fail(error)
        else:
            if at < end:
                self._buffer += whole[at:]
            self._read_bytes += len(data)
            if self._read_bytes >= _READ_BYTES_MAX and self._transport is not None:
                self._transport.pause_reading()
                asyncio.get_running_loop().call_soon(self._read_on)

    def _bad_length(self, header: bytes) -> Exception:
        if not self.sent_bytes and starts_like_tls(header):
            return UnexpectedTls("it uses TLS, and this node has no tls_cert_file")
        return DamagedFrame("a frame of damaged length")

    def _read_on(self) -> None:
        self._read_bytes = 0
        if self._transport is not None and not self._reading_paused:
            self._transport.resume_reading()

    def _fail(self, error: Exception) -> None:
        self.why_lost = error.with_traceback(None)  # which would keep the data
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
        """Dead peers of idle connections are found out. The loop sets TCP_NODELAY itself."""
        self._set(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            self._set(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            self._set(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
            self._set(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 2)
        self._set_unread_ms(_UNREAD_MS)

    def _set_unread_ms(self, ms: int) -> None:
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            self._set(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, ms)

    def _set(self, level: int, option: int, value: int) -> None:
        if not self.lost and self._transport is not None:
            self._transport.get_extra_info("socket").setsockopt(level, option, value)


async def connect(
    addresses: Sequence[str],
    port: int,
    *,
    timeout_s: float,
    on_damage: Callable[[], None] = lambda: None,
    tls: PeerTls | None = None,
) -> Frames:
    """To the first of the addresses that takes the connection; `timeout_s` for each. Raises
    PeerError UNREACHABLE."""
    loop = asyncio.get_running_loop()
    trouble = "no address"
    for address in addresses:
        frames = Frames(on_damage=on_damage)
        protocol = tls.dial_peer(frames) if tls is not None and tls.dials_with_tls else frames
        try:
            async with asyncio.timeout(timeout_s):
                await loop.create_connection(partial(_itself, protocol), address, port)
        except TimeoutError:
            trouble = f"{address}:{port} did not take the connection"
        except (OSError, OverflowError) as error:
            trouble = f"{address}:{port}: {error}"
        else:
            if protocol is not frames:
                await _finish_handshake(frames, f"{address}:{port}")
            return frames
    raise PeerError("UNREACHABLE", trouble)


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
        cause = "it closed the connection during the handshake; it may have no tls_cert_file"
        raise PeerTlsError(endpoint, cause) from None
    except asyncio.CancelledError:
        frames.abort()
        raise


def encode_frame(data: bytes) -> bytes:
    return _pack(len(data), len(data) ^ _ONES, crc32c(data)) + data


def address_of(endpoint: str) -> tuple[str, int]:
    """`host:port`, `[v6]:port`. Raises ValueError."""
    host, _, port = endpoint.rpartition(":")
    return host.strip("[]"), int(port)


def wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)
