"""Tracks what is wrong with this node's use of the remote store, for health checks and metrics."""

from __future__ import annotations

import logging
from collections.abc import Hashable

from node.base.background.timing import backoff_s
from node.log.tiering.names import group_of
from node.store.metadata.catalog import TopicCatalog
from node.store.replica.local import LocalReplicas
from node.store.tiering.errors import RemoteDamaged
from node.store.tiering.segment import PieceRef

logger = logging.getLogger(__name__)

RETRY_FIRST_S = 0.25
RETRY_LONGEST_S = 15.0
_DAMAGED_PIECES_MAX = 256


def retry_pause_s(failures: int) -> float:
    return backoff_s(failures, RETRY_FIRST_S, RETRY_LONGEST_S)


class StoreProblems:
    """Holds a problem for each activity that fails, since uploads may fail while reads work."""

    def __init__(self) -> None:
        self._problems: dict[Hashable, str] = {}

    @property
    def oldest(self) -> str:
        """The problem that has lasted longest, or an empty string."""
        return next(iter(self._problems.values()), "")

    def report(self, activity: Hashable, problem: str) -> None:
        if not self._problems:
            logger.warning("tiered storage: %s", problem)
        self._problems[activity] = problem

    def clear(self, activity: Hashable) -> None:
        if self._problems.pop(activity, None) and not self._problems:
            logger.info("tiered storage has no failing requests any more")


class DamagedObjects:
    """Remembers the pieces that could not be read, until they can or their records are gone."""

    def __init__(self, catalog: TopicCatalog, replicas: LocalReplicas) -> None:
        self._catalog = catalog
        self._replicas = replicas
        self._pieces: dict[tuple[bytes, int], PieceRef] = {}

    def note(self, ref: PieceRef, damage: RemoteDamaged | None) -> None:
        if damage is None:
            self._pieces.pop(ref.key, None)
        elif ref.key not in self._pieces and len(self._pieces) < _DAMAGED_PIECES_MAX:
            # A replica that lags behind a trim also gets here, until it catches up.
            if ref.segment.name not in self.names():
                logger.error("%s: %s", self._owner(ref), damage)
            self._pieces[ref.key] = ref

    def pieces(self) -> list[PieceRef]:
        self._pieces = {key: ref for key, ref in self._pieces.items() if self._is_needed(ref)}
        return list(self._pieces.values())

    def names(self) -> list[str]:
        return list(dict.fromkeys(ref.segment.name for ref in self._pieces.values()))

    def _owner(self, ref: PieceRef) -> str:
        local = self._replicas.get(group_of(ref.segment.name) or 0)
        if local is None or (topic := self._catalog.topic(local.topic)) is None:
            return "a deleted partition"
        return f"partition {local.partition} of {topic.name}"

    def _is_needed(self, ref: PieceRef) -> bool:
        if (local := self._replicas.get(group_of(ref.segment.name) or 0)) is None:
            return False
        block = ref.segment.blocks[ref.block]
        return local.store.machine.live_offset(block.base_offset) < block.next_offset
