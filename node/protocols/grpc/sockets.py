"""Finds and closes the sockets of gRPC clients.

grpcio names the peer of each call, but neither reports that a connection has ended nor offers to
close one. Where it accepts connections itself, their sockets are found among the descriptors of the
process.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple, Protocol
from urllib.parse import unquote

from cluster.addresses import split_host_port
from cluster.tls_stream import TlsStream
from node.base.system_calls import open_descriptors
from node.base.work.pace import paced
from node.protocols.connection.limit import Address


class ClientEnd(NamedTuple):
    address: Address
    is_encrypted: bool = False


class ClientSockets(Protocol):
    """Access to the clients' sockets. A `peer` is gRPC's name for a client's address."""

    def describe(self, peer: str) -> ClientEnd: ...

    async def closed_among(self, peers: Collection[str]) -> list[str]: ...

    def disconnect(self, peer: str) -> None:
        """Closes the connection. An earlier `closed_among` must have included the peer."""


class RelayedSockets:
    """Works on the transports of the relay. `transport_of` returns None for a closed one."""

    def __init__(self, transport_of: Callable[[str], asyncio.Transport | None]) -> None:
        self._transport_of = transport_of

    def describe(self, peer: str) -> ClientEnd:
        transport = self._transport_of(peer)
        host, port, *_ = (transport and transport.get_extra_info("peername")) or ("", 0)
        return ClientEnd((host, port), isinstance(transport, TlsStream) and transport.is_encrypted)

    async def closed_among(self, peers: Collection[str]) -> list[str]:
        return [peer for peer in peers if self._transport_of(peer) is None]

    def disconnect(self, peer: str) -> None:
        if (transport := self._transport_of(peer)) is not None:
            transport.abort()


class DirectSockets:
    """Works on the sockets that gRPC has accepted on `port`."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._descriptors: dict[str, int] = {}

    def describe(self, peer: str) -> ClientEnd:
        return ClientEnd(address_of(peer))

    async def closed_among(self, peers: Collection[str]) -> list[str]:
        """Returns the peers without an open socket, and remembers the descriptors of the others."""
        missing: dict[Address, str] = {}
        async for peer in paced(peers):
            descriptor = self._descriptors.get(peer)
            if descriptor is None or self._client_at(descriptor) != address_of(peer):
                self._descriptors.pop(peer, None)
                missing[address_of(peer)] = peer
        descriptors = await asyncio.to_thread(open_descriptors) if missing else []
        async for descriptor in paced(reversed(descriptors)):  # New ones tend to be last.
            address = self._client_at(descriptor)
            if address in missing:
                self._descriptors[missing.pop(address)] = descriptor
                if not missing:
                    break
        return list(missing.values())

    async def accepted(self) -> dict[Address, int]:
        """Returns the descriptors of all clients, including those that have made no call."""
        descriptors = await asyncio.to_thread(open_descriptors)
        return {
            address: descriptor
            async for descriptor in paced(descriptors)
            if (address := self._client_at(descriptor)) is not None
        }

    def disconnect(self, peer: str) -> None:
        if (descriptor := self._descriptors.get(peer)) is not None:
            self.shut_down(descriptor, address_of(peer))

    def shut_down(self, descriptor: int, address: Address) -> None:
        """Shuts the socket down. gRPC then cancels its calls and closes the descriptor."""
        if self._client_at(descriptor) != address:
            return
        # A thread of gRPC may reuse the number at any time, but not that of a duplicate.
        with (
            suppress(OSError),
            socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM) as own,
        ):
            if self._client_at(own.fileno()) == address:
                own.shutdown(socket.SHUT_RDWR)

    def _client_at(self, descriptor: int) -> Address | None:
        """Returns the client's address if the descriptor is a connection to this port.

        The descriptor is borrowed, because closing a duplicate of a file would release its locks.
        """
        try:
            borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
        except OSError:  # It is closed, or not a socket.
            return None
        try:
            local = borrowed.getsockname()
            if not isinstance(local, tuple) or local[1] != self._port:
                return None
            host, port, *_ = borrowed.getpeername()
        except OSError:
            return None
        finally:
            borrowed.detach()
        return host.removeprefix("::ffff:").partition("%")[0], port


def address_of(peer: str) -> Address:
    """Parses a name such as `ipv4:127.0.0.1:50000` or `ipv6:%5B::1%5D:50000`."""
    host, port = split_host_port(peer.partition(":")[2])
    return unquote(host).strip("[]").partition("%")[0], int(port) if port.isdecimal() else 0
