"""Chooses and validates the addresses that a client connects to first."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence

# The client addresses of `quorumq dev`. A cluster of one node listens on the first only.
DEFAULT_SERVERS = ("127.0.0.1:9400", "127.0.0.1:9401", "127.0.0.1:9402")
SERVERS_VARIABLE = "QUORUMQ_SERVERS"
_ENDPOINT = re.compile(r"(\[[^\[\]]+\]|[^\[\]:/]+):[0-9]+")  # gRPC would take `http://` for a name


def bootstrap_endpoints(servers: str | Sequence[str] | None) -> list[str]:
    """Returns the addresses in `servers`, else those in the environment, else the defaults."""
    source = ""
    if servers is None:
        servers = os.environ.get(SERVERS_VARIABLE, "").strip() or DEFAULT_SERVERS
        source = f"{SERVERS_VARIABLE}: "
    parts = servers.split(",") if isinstance(servers, str) else servers
    given = list(parts) if isinstance(parts, Iterable) else None
    if given is None or not all(isinstance(server, str) for server in given):
        raise TypeError(f"servers must be a str or a list of str, not {servers!r}")
    endpoints = [server.strip() for server in given if server.strip()]
    if not endpoints:
        raise ValueError(f"{source}connect needs at least one host:port")
    for endpoint in endpoints:
        if not _ENDPOINT.fullmatch(endpoint):
            raise ValueError(
                f"{source}{endpoint!r} is not host:port, as in 127.0.0.1:9400 or [::1]:9400"
            )
    return endpoints


def unreachable_hint(endpoints: Sequence[str]) -> str:
    """Returns the advice to append to the error when none of the default addresses answers."""
    if tuple(endpoints) != DEFAULT_SERVERS:
        return ""
    return (
        ". Start a local cluster with `quorumq dev`, or set"
        f" {SERVERS_VARIABLE} to the addresses of an existing one"
    )
