"""Finds what a node's settings leave unprotected, for the warnings at startup."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Sequence

from node.base.config import PROTOCOLS, NodeConfig

_PROTOCOL_PORTS = tuple(f"{name}_listen" for name in PROTOCOLS)
_WITHOUT_TLS = {
    "listen": "records and credentials can be read and changed on the network",
    "peer_listen": "anyone who can reach it can act as a node, and read or change all data",
    "metrics_listen": "metrics, which include topic names, can be read on the network",
    "http_listen": "records, passwords and session cookies can be read and changed on the network",
    **dict.fromkeys(_PROTOCOL_PORTS, "messages can be read, and requests replayed, on the network"),
}


def exposure_warnings(config: NodeConfig) -> Iterator[str]:
    """Yields a warning for each missing protection of a port that listens beyond loopback."""
    remedy = "set tls_mode=required" if config.tls_cert_file else "see `quorumq tls init`"
    for setting, risk in _WITHOUT_TLS.items():
        endpoint = getattr(config, setting)
        if endpoint and not _is_loopback(endpoint) and config.tls_mode != "required":
            yield f"{endpoint} ({setting}) accepts plaintext: {risk}; {remedy}"
    for setting in ("listen", "http_listen", *_PROTOCOL_PORTS):
        endpoint = getattr(config, setting)
        if endpoint and not _is_loopback(endpoint) and config.auth_mode != "required":
            yield (
                f"{endpoint} ({setting}) accepts clients without credentials: anyone who can reach"
                " it can read, write and delete every topic; set auth_mode=required"
            )


def host_warnings(config: NodeConfig, certified_hosts: Sequence[str]) -> Iterator[str]:
    """Yields a warning if the certificate is not valid for a host that clients are sent to."""
    settings = {_host(at): f"{name}_advertise" for name, at in config.protocol_endpoints.items()}
    for host, setting in (settings | {_host(config.advertise): "advertise"}).items():
        if not {host, f"*.{host.partition('.')[2]}"} & {name.lower() for name in certified_hosts}:
            yield (
                f"{config.tls_cert_file} is not valid for {host}, the host in `{setting}`; clients"
                f" will reject it unless they expect one of its names: {', '.join(certified_hosts)}"
            )


def _host(endpoint: str) -> str:
    return endpoint.rpartition(":")[0].strip("[]").lower()


def _is_loopback(endpoint: str) -> bool:
    try:
        return ipaddress.ip_address(_host(endpoint)).is_loopback
    except ValueError:
        return _host(endpoint) == "localhost"
