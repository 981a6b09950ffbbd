"""Reports the certificates and connections of a node that has TLS configured."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import Metric

from node.base.tls.terminator import TlsTerminator
from node.server.observability.families import counter, gauge


def tls_metrics(tls: TlsTerminator) -> Iterator[Metric]:
    material = tls.material
    ca_expiry = min(ca.not_valid_after_utc for ca in material.authorities)
    yield gauge(
        "tls_expiry_timestamp_seconds",
        "Unix time at which the node's certificate, or the first of its trusted CAs, expires.",
        {"node": material.certificate.not_valid_after_utc.timestamp(), "ca": ca_expiry.timestamp()},
        "certificate",
    )
    yield gauge(
        "tls_trusted_cas", "Number of CA certificates that are in use.", len(material.authorities)
    )
    yield gauge(
        "tls_reload_failed",
        "1 while the TLS files are invalid and the previous ones remain in use, else 0.",
        bool(tls.reload_error),
    )
    yield gauge(
        "tls_plaintext_connections",
        "Open connections that this node accepted without TLS.",
        tls.plaintext_connections,
    )
    yield counter(
        "tls_failures",
        "Accepted connections that ended with a TLS error or were refused as plaintext.",
        tls.failures,
    )
