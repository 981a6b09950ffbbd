"""Reads the metrics of mirrors, the remote store, transfers, encryption at rest and TLS."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import Metric

from cluster.api import TransferKind, Transfers
from node.base.tls.terminator import TlsTerminator
from node.log.tiering.status import TieringStatus
from node.messaging.mirrors.progress import ProgressBoard
from node.server.observability.families import counter, gauge
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors.model import OUTGOING_PHASES, MirrorPhase
from node.store.storage.encryption import Encryption

# The public state of the phases whose names differ from it.
_STATES = {MirrorPhase.HALTING: "promoting", MirrorPhase.RELEASING: "promoting"}
_IDLE_PHASES = (*OUTGOING_PHASES, MirrorPhase.PROMOTED, MirrorPhase.DELETING)


# Named as in TieringStatus.
_TIERING_COUNTERS = {
    "offloaded_objects": "Objects that leaders here have offloaded.",
    "offloaded_bytes": "Size of the objects offloaded here.",
    "upload_failures": "Attempts to offload that failed here.",
    "deleted_objects": "Unused objects that this node has deleted.",
    "reads": "Requests with which this node read remote records.",
    "read_bytes": "Bytes that this node read from the remote store.",
    "read_failures": "Reads of remote records that failed here.",
}


def mirror_metrics(catalog: TopicCatalog, board: ProgressBoard) -> Iterator[Metric]:
    rows = [row for _, row in sorted(catalog.mirror_by_name.items())]
    yield gauge(
        "mirror_state",
        "The state of each mirror. The value is always 1.",
        {(row.name, _STATES.get(row.phase, row.phase.name.lower())): 1 for row in rows},
        "mirror",
        "state",
    )
    # Each active mirror, with the progress of the parts that this node copies.
    active = [(row, board.here(row.number).mirror) for row in rows if row.phase not in _IDLE_PHASES]
    # A paused mirror does not ask its source, so a lag of 0 would be wrong.
    measured = [(row, progress) for row, progress in active if row.phase is not MirrorPhase.PAUSED]
    yield gauge(
        "mirror_lag_records",
        "Records of the source that are missing in the parts that this node copies.",
        {row.name: progress.lag_records for row, progress in measured},
        "mirror",
    )
    yield gauge(
        "mirror_lag_seconds",
        "Age of the oldest change that may be missing in the parts that this node copies.",
        {row.name: progress.lag_ms / 1000 for row, progress in measured},
        "mirror",
    )
    yield gauge(
        "mirror_stopped",
        "1 while this node knows of a problem that stops a mirror or a part of it, else 0.",
        {
            row.name: bool(progress.problems or catalog.row_problems(row.number, 1))
            for row, progress in active
        },
        "mirror",
    )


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
    for name, meaning in _TIERING_COUNTERS.items():
        yield counter(f"remote_{name}", meaning, getattr(status, name))


def transfer_metrics(transfers: Transfers) -> Iterator[Metric]:
    partitions: dict[str, float] = {}
    remaining_bytes: dict[str, float] = {}
    remaining_s: dict[str, float] = {}
    for kind in TransferKind:
        progress = transfers.progress(kind)
        if progress:
            partitions[kind.value] = progress.running + progress.waiting
            remaining_bytes[kind.value] = progress.total_bytes - progress.done_bytes
            remaining_s[kind.value] = progress.remaining_s or 0
        else:
            partitions[kind.value] = 0
            remaining_bytes[kind.value] = 0
            remaining_s[kind.value] = 0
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
        partitions,
        "kind",
    )
    yield gauge(
        "transfer_remaining_bytes",
        "Bytes that these transfers have still to copy.",
        remaining_bytes,
        "kind",
    )
    yield gauge(
        "transfer_remaining_seconds",
        "Time that these transfers still need at their present rate. 0 if none is known.",
        remaining_s,
        "kind",
    )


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


def tls_metrics(tls: TlsTerminator) -> Iterator[Metric]:
    material = tls.material
    trusted = material.trusted_authorities
    expiries = {kind: one.not_valid_after_utc for kind, one in material.certificates.items()}
    if authorities := trusted + material.intermediates:
        expiries["ca"] = min(ca.not_valid_after_utc for ca in authorities)
    yield gauge(
        "tls_expiry_timestamp_seconds",
        "Unix time at which the node certificate, the public one, or the first CA expires.",
        {kind: expiry.timestamp() for kind, expiry in expiries.items()},
        "certificate",
    )
    yield gauge("tls_trusted_cas", "Number of CA certificates that are in use.", len(trusted))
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
