"""Reports the limit and the progress of a node's catch-ups and uploads."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import Metric

from cluster.api import TransferKind, Transfers
from node.server.observability.families import counter, gauge


def transfer_metrics(transfers: Transfers) -> Iterator[Metric]:
    sums = {kind.value: transfers.progress(kind) for kind in TransferKind}
    yield gauge(
        "transfer_rate_limit_bytes",
        "Bytes per second that this node allows its catch-ups and uploads. 0 means no limit.",
        transfers.limit_bytes_per_s,
    )
    yield counter(
        "transfer_bytes",
        "Bytes that this node has received to catch up, or has uploaded.",
        {kind.value: size for kind, size in transfers.copied_bytes.items()},
        "kind",
    )
    yield gauge(
        "transfer_partitions",
        "Partitions on this node whose transfer is running or waits for its turn.",
        {kind: one.running + one.waiting if one else 0 for kind, one in sums.items()},
        "kind",
    )
    yield gauge(
        "transfer_remaining_bytes",
        "Bytes that these transfers have still to copy.",
        {kind: one.total_bytes - one.done_bytes if one else 0 for kind, one in sums.items()},
        "kind",
    )
    yield gauge(
        "transfer_remaining_seconds",
        "Time that these transfers still need at their present rate. 0 if none is known.",
        {kind: one.remaining_s or 0 if one else 0 for kind, one in sums.items()},
        "kind",
    )
