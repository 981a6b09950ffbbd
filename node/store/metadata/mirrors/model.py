"""Defines the catalog's rows for mirrors, and their limits."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

MIRRORS_MAX = 100
SET_ASIDE_NAMESPACE = "set-aside"
SET_ASIDE_TOPICS_MAX = 100_000  # of one mirror; beyond this, the oldest are deleted early
LEFTOVER = "only this cluster has it"  # the problem of a row that a former source has kept
DIFFERS = "this cluster has its own with other settings, which is kept"
RECOVERY_CHANGES = 1 << 48  # A forced recovery of the controller counts as so many changes.


class MirrorPhase(IntEnum):
    """An incoming mirror is promoted from RUNNING or PAUSED, and then only moves forward, except
    that DRAINING can be cancelled. An outgoing one changes between its two phases."""

    RUNNING = 1
    PAUSED = 2
    DRAINING = 3  # It copies the last data of a source that has stopped accepting writes.
    HALTING = 4  # It stops copying, and commits the transactions that have arrived whole.
    RELEASING = 5  # It promotes the partitions, and makes their topics writable.
    PROMOTED = 6
    DELETING = 7
    OUTGOING = 8
    HANDED_OVER = 9


class Origin(IntEnum):
    """States how a definition that a mirror's source has came to be in this cluster."""

    MIRRORED = 1  # Only mirrors have brought it.
    LOCAL = 2  # This cluster has defined it too.
    RETURNED = 3  # The two clusters have it in common since a failover.


COPYING_PHASES = MirrorPhase.RUNNING, MirrorPhase.DRAINING
FOLLOWING_PHASES = (*COPYING_PHASES, MirrorPhase.PAUSED)
OUTGOING_PHASES = MirrorPhase.OUTGOING, MirrorPhase.HANDED_OVER


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorCounters:
    """`changes` counts the changes of rows while there is an outgoing mirror."""

    next_mirror: int = 1
    changes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredMirror:
    """Describes a mirror. PutMirror sets the fields up to `rescans`, and raises `revision`.

    `config`, `secrets` and `promotion` are messages of quorumq/v1/mirrors.proto. Raising `rescans`
    makes the mirror list its source again, and it is odd while the conflicts with a quorumq source
    are to be replaced. `position` belongs to the driver of the source, and `step` counts its
    commands. The source's producer ids from `first_producer_id` to `end_producer_id` were never
    issued here, so they stay valid after a promotion.
    """

    number: int = 0
    name: str
    phase: MirrorPhase
    revision: int = 0
    config: bytes
    secrets: bytes = field(default=b"", repr=False)
    created_at_ms: int = 0
    peer_cluster_id: str = ""
    peer_revision: int = 0  # of the standby's mirror, in an outgoing one
    taken_back: tuple[bytes, ...] = ()  # the configs of failbacks that ended parts of a hand-over
    promotion: bytes = b""
    rescans: int = 0
    step: int = 0
    position: bytes = b""
    topics: int = 0
    set_aside_topics: int = 0
    first_producer_id: int = 0
    end_producer_id: int = 0
    promotions_ms: tuple[int, ...] = ()  # Its topics get these; see policies/scope.py.

    @property
    def is_unpromoted(self) -> bool:
        """Whether it has made none of its copies writable."""
        if self.phase is MirrorPhase.DELETING:
            return not self.promotion
        return self.phase <= MirrorPhase.HALTING
