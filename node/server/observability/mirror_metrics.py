"""Reads the metrics of mirrors from the catalog and from the parts that a node copies."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import Metric

from node.messaging.mirrors.progress import ProgressBoard
from node.server.observability.families import gauge
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors.model import OUTGOING_PHASES, MirrorPhase

# The public state of the phases whose names differ from it.
_STATES = {MirrorPhase.HALTING: "promoting", MirrorPhase.RELEASING: "promoting"}
_IDLE_PHASES = (*OUTGOING_PHASES, MirrorPhase.PROMOTED, MirrorPhase.DELETING)


def mirror_metrics(catalog: TopicCatalog, board: ProgressBoard) -> Iterator[Metric]:
    rows = [row for _, row in sorted(catalog.mirror_by_name.items())]
    yield gauge(
        "mirror_state",
        "The state of each mirror. The value is always 1.",
        {(row.name, _STATES.get(row.phase, row.phase.name.lower())): 1 for row in rows},
        "mirror",
        "state",
    )
    here = [(row, board.here(row.number).mirror) for row in rows if row.phase not in _IDLE_PHASES]
    yield gauge(
        "mirror_lag_records",
        "Records of the source that are missing in the parts that this node copies.",
        {row.name: shown.lag_records for row, shown in here},
        "mirror",
    )
    yield gauge(
        "mirror_lag_seconds",
        "Age of the oldest change that may be missing in the parts that this node copies.",
        {row.name: shown.lag_ms / 1000 for row, shown in here},
        "mirror",
    )
    yield gauge(
        "mirror_stopped",
        "1 while this node knows of a problem that stops a mirror or a part of it, else 0.",
        {row.name: bool(one.problems or catalog.row_problems(row.number, 1)) for row, one in here},
        "mirror",
    )
