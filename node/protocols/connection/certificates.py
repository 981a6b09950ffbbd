"""Reads the identity of a client from its TLS connection."""

from __future__ import annotations

import asyncio
import ssl
from urllib.parse import unquote

from cluster.peer_tls import MQTT_CLIENT_URI_PREFIX, NODE_URI_PREFIX, peer_uris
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
    prefix = MQTT_CLIENT_URI_PREFIX
    ids = (unquote(uri.removeprefix(prefix)) for uri in peer_uris(stream) if uri.startswith(prefix))
    expires_at_ms = int(ssl.cert_time_to_seconds(certificate["notAfter"]) * 1000)
    return ClientCertificate(names[0], expires_at_ms, next(ids, ""))
