"""Reports the state of a node's encryption at rest."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import Metric

from node.server.observability.families import gauge
from node.store.storage.encryption import Encryption


def encryption_metrics(encryption: Encryption | None) -> Iterator[Metric]:
    yield gauge(
        "encryption_enabled",
        "1 while this node encrypts the data that it writes, else 0.",
        encryption is not None,
    )
    if encryption is None:
        return
    status = encryption.status()
    yield gauge(
        "encryption_clear_text",
        "1 while the data directory may hold clear text, including set-aside data, else 0.",
        not status.is_complete,
    )
    yield gauge(
        "encryption_converted_ratio",
        "How much of the data from before the encryption has been converted.",
        status.converted_percent / 100,
    )
    yield gauge(
        "encryption_problems",
        "Problems that hold up the conversion or the reloading of the keys.",
        len(status.problems),
    )
    yield gauge(
        "encryption_key_info",
        "1 while the data directory needs this key of the operator.",
        dict.fromkeys(status.key_ids, 1),
        "key_id",
    )
