"""Decides when gRPC may use an HTTP proxy from the environment, and explains it in errors."""

from __future__ import annotations

import ipaddress
import os

# gRPC uses the first of these that is set, and ignores the upper-case spellings.
_PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy")


def is_loopback(endpoint: str) -> bool:
    """Returns whether `host:port` names this machine, which a proxy cannot reach by that name."""
    host = endpoint.rpartition(":")[0].strip("[]").rstrip(".").lower()
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def proxy_hint(endpoint: str) -> str:
    """Returns text to append to a connection error, or nothing if no proxy can be involved. It
    omits the proxy's URL, which may contain a password."""
    variable = next((name for name in _PROXY_VARIABLES if name in os.environ), None)
    if variable is None or not os.environ[variable] or is_loopback(endpoint):
        return ""
    exceptions = "no_grpc_proxy" if "no_grpc_proxy" in os.environ else "no_proxy"
    return f" ({variable} is set: gRPC uses that proxy unless {exceptions} lists the host)"
