"""Reads the identity of a client from its TLS connection."""

from __future__ import annotations

import asyncio
import ssl

from cluster.peer_tls import NODE_URI_PREFIX, peer_uris
from cluster.tls_stream import TlsStream
from node.api.auth.credentials import ClientCertificate


def client_certificate(stream: asyncio.Transport) -> ClientCertificate | None:
    """Returns the identity in the client's certificate. A node certificate carries none."""
    if not isinstance(stream, TlsStream):
        return None
    certificate = stream.peer_certificate()
    if not certificate or any(uri.startswith(NODE_URI_PREFIX) for uri in peer_uris(stream)):
        return None
    names = [value for part in certificate["subject"] for key, value in part if key == "commonName"]
    if len(names) != 1:
        return None
    return ClientCertificate(
        names[0], int(ssl.cert_time_to_seconds(certificate["notAfter"]) * 1000)
    )
