"""Accepts connections, starts PROXY and TLS, and bounds their number, idle time and silence."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple, cast

from cluster.addresses import address_of
from cluster.tls_stream import TlsStream
from node.base.background.timing import Cancellable, Timers
from node.base.log_throttle import LogThrottle
from node.base.system_calls import reset_connection
from node.protocols.connection.limit import Address, ConnectionLimit, Refusal
from node.protocols.connection.proxy_stream import ProxyPolicy, ProxyStream
from node.protocols.connection.silence import SilenceWatch

logger = logging.getLogger(__name__)

_READ_BYTES = 256_000  # Protocols expect no more in one read than the event loop gives them.

# This is a method of TlsTerminator.
AcceptTls = Callable[[asyncio.Protocol, bytes], TlsStream]


class Port(NamedTuple):
    """Holds what the node decides for a listener, whatever its protocol."""

    connections_max: int
    accept_tls: AcceptTls | None = None
    proxy: ProxyPolicy | None = None
    is_shared: bool = False  # The node's other workers listen on it too.


class Listener:
    """Listens on the endpoints of one protocol.

    A connection is idle unless a handler has marked it as busy. It is idle during the TLS
    handshake and while a request or a response is in transit, so a slow client can stay for at
    most `idle_s`. At `connections_max`, a new connection replaces the one that has been idle the
    longest, which keeps idle sockets from locking anyone out.
    """

    def __init__(
        self,
        new_protocol: Callable[[], asyncio.Protocol],
        port: Port,
        *,
        idle_s: float,
        clock: Timers | None = None,
        plaintext_refusal: bytes = b"",
        on_count: Callable[[int], object] = lambda _: None,
        limit: ConnectionLimit | None = None,
    ) -> None:
        """`on_count` is called with the number of connections whenever it changes. `limit` reports
        the connections that are turned away.

        A client that omits required TLS is sent `plaintext_refusal`. A binary protocol sends
        nothing, because its clients would read an explanation as a frame.
        """
        self._new_protocol = new_protocol
        self._on_count = on_count
        self._connections_max = port.connections_max
        self._accept_tls = port.accept_tls
        self._proxy = port.proxy
        self._is_shared = port.is_shared
        self._plaintext_refusal = plaintext_refusal
        self._idle_s = idle_s
        self._clock = clock
        self._servers: list[asyncio.Server] = []
        # The values read from the sockets, below PROXY and TLS.
        self._open: dict[asyncio.Transport, asyncio.Protocol] = {}
        self._idle: dict[asyncio.Transport, Cancellable] = {}  # longest idle first
        self.silence = SilenceWatch(self._end_silent)
        self._silence_log = LogThrottle()
        self._limit = limit
        if limit is not None:
            limit.peers = lambda: list(map(peer_of, self._open))

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`, which is `host:port`."""
        await self.listen(endpoint, self._new_protocol, self._proxy)

    async def listen(
        self, endpoint: str, new_protocol: Callable[[], asyncio.Protocol], proxy: ProxyPolicy | None
    ) -> None:
        """Adds an endpoint, which shares the limit on connections. Raises OSError."""
        host, port = address_of(endpoint)
        everywhere = host in ("", "*", "::")  # For asyncio, `::` would leave IPv4 out.
        server = await asyncio.get_running_loop().create_server(
            partial(self._accept, new_protocol, proxy),
            None if everywhere else host,
            port,
            reuse_port=self._is_shared,
        )
        self._servers.append(server)

    def stop_listening(self) -> None:
        for server in self._servers:
            server.close()

    async def close(self) -> None:
        """Aborts all connections, because closing would wait for clients that do not read."""
        self.stop_listening()
        self._connections_max = 0  # A connection may be accepted but not yet admitted.
        self.abort_all()
        for server in self._servers:
            await server.wait_closed()

    def abort_all(self) -> None:
        for transport in list(self._open):
            self._abort(transport)

    def reset(self, transport: asyncio.Transport) -> None:
        """Closes a connection so that the client's next write fails, and passes all input that has
        arrived to its protocol. Nothing may be written afterwards."""
        if transport not in self._open or transport.is_closing():
            transport.close()
            return
        transport.write_eof()
        # The event loop passes the last output to the kernel at the end of its turn.
        asyncio.get_running_loop().call_soon(self._reset, transport)

    def _reset(self, transport: asyncio.Transport) -> None:
        if (reader := self._open.get(transport)) is None or transport.is_closing():
            return
        rest = reset_connection(transport.get_extra_info("socket").fileno())
        self._abort(transport)
        for at in range(0, len(rest), _READ_BYTES):
            reader.data_received(rest[at : at + _READ_BYTES])

    def mark_busy(self, transport: asyncio.Transport) -> None:
        """Protects a connection while the node, and not the client, has to act."""
        if (timer := self._idle.pop(transport, None)) is not None:
            timer.cancel()

    def mark_idle(self, transport: asyncio.Transport) -> None:
        if transport in self._open:
            clock: Timers = self._clock or asyncio.get_running_loop()
            self._idle[transport] = clock.call_later(self._idle_s, partial(self._abort, transport))

    def restart_idle_time(self, transport: asyncio.Transport) -> None:
        if transport in self._idle:
            self.mark_busy(transport)
            self.mark_idle(transport)

    @contextmanager
    def busy(self, transport: asyncio.Transport) -> Iterator[None]:
        self.mark_busy(transport)
        try:
            yield
        finally:
            self.mark_idle(transport)

    def _accept(
        self, new_protocol: Callable[[], asyncio.Protocol], proxy: ProxyPolicy | None
    ) -> asyncio.Protocol:
        """Builds the layers of a new socket: the PROXY header, then TLS, then the gate."""
        gate = _ConnectionGate(self, new_protocol)
        outer: asyncio.Protocol = (
            gate if self._accept_tls is None else self._accept_tls(gate, self._plaintext_refusal)
        )
        if proxy is not None:
            outer = proxied = ProxyStream(outer, proxy)
            gate.awaits_address = True
            proxied.on_ready = gate.open
        gate.socket_reader = outer
        return outer

    def _admit(self, transport: asyncio.Transport, socket_reader: asyncio.Protocol) -> bool:
        is_full = len(self._open) >= self._connections_max
        if is_full and not self._idle:
            self._refuse(transport, Refusal.PORT_FULL)
            return False
        # It counts first, so that the port does not appear to have room during a replacement.
        self._open[transport] = socket_reader
        if is_full:
            self._refuse(next(iter(self._idle)), Refusal.REPLACED)
        self._on_count(len(self._open))
        self.mark_idle(transport)
        self.silence.watch(transport)
        return True

    def _refuse(self, transport: asyncio.Transport, refusal: Refusal) -> None:
        host, _ = peer_of(transport)
        self._abort(transport)
        if self._limit is not None and self._connections_max:  # It is 0 once the port has closed.
            self._limit.note(refusal, host)

    def _end_silent(self, transport: asyncio.Transport) -> None:
        if self._silence_log.allows_line():
            host, _ = peer_of(transport)
            logger.info("closing a connection of %s: its machine no longer answers", host)
        self._abort(transport)

    def _abort(self, transport: asyncio.Transport) -> None:
        self._forget(transport)
        transport.abort()

    def _forget(self, transport: asyncio.Transport) -> None:
        self.mark_busy(transport)  # This cancels its timer.
        self._open.pop(transport, None)
        self.silence.forget(transport)
        self._on_count(len(self._open))
        if self._limit is not None:
            self._limit.count_changed(len(self._open))


def peer_of(transport: asyncio.BaseTransport) -> Address:
    host, port, *_ = transport.get_extra_info("peername") or ("", 0)
    return host, port


class _ConnectionGate(asyncio.Protocol):
    """Reports a connection's start and end, and passes its events on if it is admitted."""

    def __init__(self, listener: Listener, new_protocol: Callable[[], asyncio.Protocol]) -> None:
        # If this is set, the listener calls `open` when it knows the client's address.
        self.awaits_address = False
        self.socket_reader: asyncio.Protocol  # the outermost layer, until the socket is admitted
        self._listener = listener
        self._new_protocol = new_protocol
        self._protocol = asyncio.Protocol()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        is_admitted = self._listener._admit(self._transport, self.socket_reader)
        del self.socket_reader  # It would form a reference cycle.
        if is_admitted and not self.awaits_address:
            self.open()

    def open(self) -> None:
        if not self._transport.is_closing():
            self._protocol = self._new_protocol()
            self._protocol.connection_made(self._transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._listener._forget(self._transport)
        self._protocol.connection_lost(error)

    def data_received(self, data: bytes) -> None:
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()
