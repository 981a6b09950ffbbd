"""Reports the certificates and connections of a node that has TLS configured."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from node.base.tls.terminator import TlsTerminator
from node.server.observability.replica_metrics import gauge


def tls_metrics(tls: TlsTerminator) -> Iterator[Metric]:
    expiry = GaugeMetricFamily(
        "quorumq_tls_expiry_timestamp_seconds",
        "Unix time at which the node's certificate, or the first of its trusted CAs, expires.",
        labels=["certificate"],
    )
    material = tls.material
    expiry.add_metric(["node"], material.certificate.not_valid_after_utc.timestamp())
    expiry.add_metric(
        ["ca"], min(ca.not_valid_after_utc for ca in material.authorities).timestamp()
    )
    yield expiry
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
    yield CounterMetricFamily(
        "quorumq_tls_failures",
        "Accepted connections that ended with a TLS error or were refused as plaintext.",
        value=tls.failures,
    )
