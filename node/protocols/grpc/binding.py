"""Binds a gRPC server to an address, and reports the operating system's error if that fails."""

from __future__ import annotations

import asyncio
import socket

import grpc.aio


async def bind(server: grpc.aio.Server, endpoint: str) -> None:
    """Raises OSError if the server cannot listen on `endpoint`."""
    host, _, port = endpoint.rpartition(":")
    everywhere = host in ("", "*", "[::]")  # gRPC accepts only the last spelling
    try:
        server.add_insecure_port(f"[::]:{port}" if everywhere else endpoint)
    except RuntimeError as error:
        # gRPC raises the same exception for every cause. A plain socket reveals the errno.
        addresses = await asyncio.get_running_loop().getaddrinfo(
            "0.0.0.0" if everywhere else host.strip("[]"), int(port), type=socket.SOCK_STREAM
        )
        # IPv4 is tried first, because `localhost` may resolve to ::1 on a host without IPv6.
        for family, _, _, _, address in sorted(addresses):
            socket.create_server(address, family=family).close()
        raise OSError(str(error)) from error
