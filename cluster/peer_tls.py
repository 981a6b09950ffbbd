"""Binds TLS certificates to node ids.

A node certificate has exactly one URI subject alternative name of the form
`urn:quorumq:node:<id>`. Peers check this name instead of a host name, so a node can change its
address without a new certificate.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Protocol

from cluster.interfaces import PeerError
from cluster.tls_stream import TlsStream

NODE_URI_PREFIX = "urn:quorumq:node:"
MQTT_CLIENT_URI_PREFIX = "urn:quorumq:mqtt-client:"  # A percent-encoded client id follows.
_NODE_URI = re.compile(f"{NODE_URI_PREFIX}([1-9][0-9]{{0,9}})")


class PeerTls(Protocol):
    """Wraps peer connections in mutual TLS with the node's current certificate."""

    @property
    def dials_with_tls(self) -> bool: ...

    def dial_peer(self, protocol: asyncio.Protocol) -> TlsStream: ...

    def accept_peer(self, protocol: asyncio.Protocol, plaintext_refusal: bytes) -> TlsStream: ...


class PeerTlsError(PeerError):
    """Reports that a peer is unreachable because of TLS, which an immediate retry cannot fix."""

    def __init__(self, endpoint: str, cause: object) -> None:
        super().__init__("UNREACHABLE", f"TLS with {endpoint} failed: {cause}")


def node_id_in(uris: Iterable[str]) -> int | None:
    """Returns the node id that a certificate's URIs name, or None unless they name exactly one."""
    named = [uri for uri in uris if uri.startswith(NODE_URI_PREFIX)]
    match = _NODE_URI.fullmatch(named[0]) if len(named) == 1 else None
    return int(match[1]) if match else None


def peer_uris(stream: TlsStream) -> list[str]:
    """Returns the URIs in the verified certificate of the other end."""
    names = (stream.peer_certificate() or {}).get("subjectAltName", ())
    return [value for kind, value in names if kind == "URI"]


def check_node_id(stream: TlsStream | None, node_id: int) -> None:
    """Raises PeerError unless the other end holds the certificate of this node; 0 allows any node.

    A plaintext connection passes, because only a node that permits plaintext has one.
    """
    if stream is None or not stream.is_encrypted:
        return
    certified = node_id_in(peer_uris(stream))
    if certified is None:
        problem = f"is not a node certificate: it needs one URI name {NODE_URI_PREFIX}<id>"
    elif node_id not in (0, certified):
        problem = f"belongs to node {certified}, not to node {node_id}"
    else:
        return
    raise PeerError("WRONG_NODE", f"the TLS certificate {problem}")
