"""Reports a node's use of the remote store."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import Metric

from node.log.tiering.status import TieringStatus
from node.server.observability.families import counter, gauge


def tiering_metrics(status: TieringStatus) -> Iterator[Metric]:
    yield gauge(
        "remote_store_failing",
        "1 while this node cannot upload, read or delete objects in the remote store, else 0.",
        status.is_failing,
    )
    yield gauge(
        "remote_store_unowned",
        "1 while this node finds that its cluster does not own the remote store, else 0.",
        bool(status.ownership_problem),
    )
    yield gauge(
        "remote_damaged_objects",
        "Objects with live records that this node has found missing or damaged.",
        len(status.damaged_objects),
    )
    yield gauge(
        "remote_cached_bytes", "Memory that the cache of remote records takes.", status.cached_bytes
    )
    for name, meaning, value in (
        (
            "offloaded_objects",
            "Objects that leaders here have offloaded.",
            status.offloaded_objects,
        ),
        ("offloaded_bytes", "Size of the objects offloaded here.", status.offloaded_bytes),
        ("upload_failures", "Attempts to offload that failed here.", status.upload_failures),
        ("deleted_objects", "Unused objects that this node has deleted.", status.deleted_objects),
        ("reads", "Requests with which this node read remote records.", status.reads),
        ("read_bytes", "Bytes that this node read from the remote store.", status.read_bytes),
        ("read_failures", "Reads of remote records that failed here.", status.read_failures),
    ):
        yield counter(f"remote_{name}", meaning, value)
