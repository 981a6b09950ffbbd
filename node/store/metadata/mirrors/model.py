"""Defines the catalog's rows for mirrors, and their limits.

A *mirror* copies a *source*, which is another cluster or broker, into this cluster, the *standby*.
The copied topics are read-only until the mirror is *promoted*. A quorumq source has a row too, an
*outgoing* mirror, and *hands over* by refusing writes so that its standby can be promoted.

A mirror never deletes a topic at once. It *sets it aside* by renaming it into SET_ASIDE_NAMESPACE.
A source's row that cannot be copied leaves a *problem*, which the mirror's status shows.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple

MIRRORS_MAX = 100
SET_ASIDE_NAMESPACE = "set-aside"
SET_ASIDE_TOPICS_MAX = 100_000  # of one mirror; beyond this, the oldest are deleted early
# A forced recovery of the controller adds this to the count of changes, which standbys notice.
RECOVERY_CHANGES = 1 << 48

# These are the texts of two problems. They are stored and compared, so they never change.
LEFTOVER = "only this cluster has it"
DIFFERS = "this cluster has its own with other settings, which is kept"


class MirrorPhase(IntEnum):
    """Names the stages in the life of a mirror.

        incoming:  RUNNING or PAUSED ──► DRAINING ──► HALTING ──► RELEASING ──► PROMOTED
        outgoing:  OUTGOING ◄──► HANDED_OVER

    DRAINING can be cancelled, and a forced promotion skips it. A deleted mirror is DELETING until
    its copies and pages are gone.
    """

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
    """States why this cluster has a definition, such as a user, that the source has too."""

    MIRRORED = 1  # Only mirrors have brought it.
    LOCAL = 2  # This cluster has defined it too.
    RETURNED = 3  # The two clusters have it in common since a failover.


class Conflicts(IntEnum):
    """Says what a mirror does with the local rows that conflict with those of its source."""

    REPORT = 0
    REPLACE = 1


class Rescan(NamedTuple):
    """Identifies the latest request to list a source again. Later requests compare greater."""

    serial: int
    conflicts: Conflicts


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
    """Describes an incoming or an outgoing mirror."""

    number: int = 0
    name: str
    created_at_ms: int = 0

    # PutMirror sets the following fields, and increments the revision.
    revision: int = 0
    phase: MirrorPhase
    # These are serialized messages of quorumq/v1/mirrors.proto.
    config: bytes
    secrets: bytes = field(default=b"", repr=False)
    promotion: bytes = b""
    # This is empty if the source is another kind of broker.
    peer_cluster_id: str = ""
    # An outgoing mirror keeps the revision of the standby's row, to reject outdated requests.
    peer_revision: int = 0
    # The topics that these configs select are writable again, although they were handed over.
    taken_back: tuple[bytes, ...] = ()
    # This stores `rescan`. Whenever it changes, the mirror lists its source again.
    rescans: int = 0

    # The remaining fields change as rows are copied. `step` counts the CopyRows commands, so that a
    # repeated one is refused. Only the driver of the source interprets `position`.
    step: int = 0
    position: bytes = b""
    # These count the topics that it fills, and those that it has set aside.
    topics: int = 0
    set_aside_topics: int = 0
    # This cluster never issues the ids in this range, so the source's producers can keep theirs.
    first_producer_id: int = 0
    end_producer_id: int = 0
    # Its topics get these times when they become writable; see policies/scope.py.
    promotions_ms: tuple[int, ...] = ()

    @property
    def rescan(self) -> Rescan:
        serial, conflicts = divmod(self.rescans, len(Conflicts))
        return Rescan(serial, Conflicts(conflicts))

    def with_rescan(self, conflicts: Conflicts) -> StoredMirror:
        """Returns the row with a request to list the source again."""
        rescan = Rescan(self.rescan.serial, conflicts)
        if rescan <= self.rescan:  # The stored value must rise.
            rescan = Rescan(rescan.serial + 1, conflicts)
        return replace(self, rescans=rescan.serial * len(Conflicts) + rescan.conflicts)

    @property
    def is_replacing(self) -> bool:
        """Whether the local rows that conflict with a quorumq source are being replaced."""
        return bool(self.peer_cluster_id) and self.rescan.conflicts is Conflicts.REPLACE

    @property
    def is_unpromoted(self) -> bool:
        """Whether it has made none of its copies writable."""
        if self.phase is MirrorPhase.DELETING:
            return not self.promotion
        return self.phase <= MirrorPhase.HALTING
