"""Takes apart and builds endpoints of the form `host:port` or `[IPv6 address]:port`.

`urlsplit` does not fit. It lowercases names, which nodes advertise as they were given. It also
rejects `[127.0.0.1]:9400`, which the settings accept, and `::1:9400`, which names a connected peer.
"""

from __future__ import annotations

import ipaddress


def split_host_port(endpoint: str) -> tuple[str, str]:
    """Returns both parts as they are written, with any brackets. It checks neither."""
    host, _, port = endpoint.rpartition(":")
    return host, port


def host_of(endpoint: str) -> str:
    """Returns the host without brackets. It is empty for `:9400` and for an empty endpoint."""
    host, _ = split_host_port(endpoint)
    return host.strip("[]")


def port_of(endpoint: str) -> int:
    """Raises ValueError if the port is not a number."""
    _, port = split_host_port(endpoint)
    return int(port)


def address_of(endpoint: str) -> tuple[str, int]:
    """Returns the host and the port as a socket takes them. Raises ValueError."""
    return host_of(endpoint), port_of(endpoint)


def with_port(endpoint: str, port: int) -> str:
    host, _ = split_host_port(endpoint)
    return f"{host}:{port}"


def is_loopback(endpoint: str) -> bool:
    """Returns whether only this machine can reach a listener there, unlike one on 0.0.0.0."""
    return is_loopback_host(host_of(endpoint))


def is_loopback_host(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
