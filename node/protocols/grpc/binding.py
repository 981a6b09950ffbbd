"""Binds the sockets of the client port, and reports the operating system's error if that fails."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from pathlib import Path

import grpc.aio

from cluster.addresses import address_of


async def bind(server: grpc.aio.Server, endpoint: str) -> None:
    """Raises OSError if the server cannot listen on `endpoint`."""
    host, port = address_of(endpoint)
    everywhere = host in ("", "*", "::")  # gRPC accepts only the last spelling
    try:
        server.add_insecure_port(f"[::]:{port}" if everywhere else endpoint)
    except RuntimeError as error:
        # gRPC raises the same exception for every cause. A plain socket reveals the errno.
        addresses = await asyncio.get_running_loop().getaddrinfo(
            "0.0.0.0" if everywhere else host, port, type=socket.SOCK_STREAM
        )
        # IPv4 is tried first, because `localhost` may resolve to ::1 on a host without IPv6.
        for family, _, _, _, address in sorted(addresses):
            socket.create_server(address, family=family).close()
        raise OSError(str(error)) from error


async def listening_sockets(endpoint: str, *, is_shared: bool = False) -> list[socket.socket]:
    """Binds the addresses that gRPC would bind for `endpoint`. Raises OSError."""
    host, port = address_of(endpoint)
    addresses = await asyncio.get_running_loop().getaddrinfo(
        None if host in ("", "*", "::", "0.0.0.0") else host,
        port,
        type=socket.SOCK_STREAM,
        flags=socket.AI_PASSIVE,
    )
    sockets: list[socket.socket] = []
    errors: list[OSError] = []
    for family, _, _, _, address in sorted(set(addresses)):
        try:
            sockets.append(socket.create_server(address, family=family, reuse_port=is_shared))
        except OSError as error:
            errors.append(OSError(error.errno, os.strerror(error.errno or 0)))
    # A name may also resolve to an IPv6 address on a host without IPv6.
    fatal = [e for e in errors if e.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)]
    if fatal or not sockets:
        for bound in sockets:
            bound.close()
        raise (fatal or errors)[0]
    return sockets


def bind_unix(server: grpc.aio.Server, path: str) -> None:
    """Raises OSError if the server cannot listen on a Unix socket at `path`."""
    try:
        server.add_insecure_port(f"unix:{path}")
    except RuntimeError as error:
        raise OSError(f"cannot create a Unix socket in {Path(path).parent.resolve()}") from error
