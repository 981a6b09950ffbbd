"""Connects the simulator's wire clients to the port of a real node, through TLS and WebSocket."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import ssl
import struct
from contextlib import suppress

from wsproto import ConnectionType, WSConnection, events

from cluster.addresses import port_of
from tests.integration.load import WITHIN_S

_SO_ATTACH_FILTER = 26
_ACCEPT_NOTHING = struct.pack("HBBI", 0x06, 0, 0, 0)  # the BPF program `ret #0`


def clear_tls_errors() -> None:
    """After a TLS socket was reset, Python 3.14 leaves the error in OpenSSL's queue, and raises it
    again for the thread's other sockets. Beginning a handshake empties that queue."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls = context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()


class Wire(asyncio.Protocol):
    """Takes the place of a simulated server, and passes everything on to a real socket.

    It writes without a buffer of its own, so `writes` counts exactly what the kernel has accepted.
    """

    def __init__(self, endpoint: str, ca_file: str | None, subprotocol: str = "") -> None:
        """Raises OSError. With a subprotocol, the port is one for WebSocket."""
        self.writes = 0
        self.has_failed = False
        self._websocket = None
        # Tests identify a connection by the client's port. Unless the socket is bound first, the
        # kernel may give the same port to a connection with another destination.
        self._socket = socket.create_connection(
            ("127.0.0.1", port_of(endpoint)), WITHIN_S, source_address=("127.0.0.1", 0)
        )
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.port = self._socket.getsockname()[1]
            if ca_file:
                tls = ssl.create_default_context(cafile=ca_file)
                self._socket = tls.wrap_socket(self._socket, server_hostname="127.0.0.1")
            if subprotocol:
                self._upgrade(endpoint, subprotocol)
        except OSError:
            clear_tls_errors()
            self._socket.close()
            raise
        self._socket.setblocking(False)
        self._loop = asyncio.get_running_loop()

    def _upgrade(self, endpoint: str, subprotocol: str) -> None:
        self._websocket = WSConnection(ConnectionType.CLIENT)
        request = events.Request(endpoint, "/", subprotocols=[subprotocol])
        self._socket.sendall(self._websocket.send(request))
        if not (response := self._socket.recv(4_096)):
            raise ConnectionResetError
        self._websocket.receive_data(response)
        assert isinstance(next(self._websocket.events()), events.AcceptConnection)

    def new_connection(self, **_options: object) -> Wire:
        return self

    def connection_made(self, transport) -> None:
        self._client = transport
        self._loop.add_reader(self._socket, self._read)

    def connection_lost(self, error: Exception | None) -> None:
        self.close()

    def data_received(self, data: bytes) -> None:
        if self.has_failed:
            return
        if self._websocket is not None:
            if self._websocket.state.name != "OPEN":
                return
            data = self._websocket.send(events.BytesMessage(data))
        try:
            self._socket.sendall(data)
            self.writes += 1
        except OSError:
            clear_tls_errors()
            self.has_failed = True

    def _read(self) -> None:
        received = b""
        with suppress(BlockingIOError, ssl.SSLWantReadError):
            with suppress(ConnectionError, ssl.SSLEOFError):
                while data := self._socket.recv(1 << 20):
                    received += data
            clear_tls_errors()
            self._loop.call_soon(self._client.close)
            self.stop_reading()
        if received and self._websocket is not None:
            self._websocket.receive_data(received)
            parts = [
                one.data for one in self._websocket.events() if isinstance(one, events.Message)
            ]
            received = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
        if received:
            self._client.write(received)

    def stop_reading(self) -> None:
        self._loop.remove_reader(self._socket)

    def vanish(self) -> None:
        """Makes the kernel drop all packets for this socket, as if its machine had lost power."""
        program = ctypes.create_string_buffer(_ACCEPT_NOTHING)
        option = struct.pack("HP", 1, ctypes.addressof(program))
        self.stop_reading()
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, option)

    def close(self) -> None:
        self.has_failed = True
        if self._socket.fileno() >= 0:
            self.stop_reading()
            self._socket.close()
