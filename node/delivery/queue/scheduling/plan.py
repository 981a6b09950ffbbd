"""Describes the result of scheduling one update: what to propose, and what must follow.

An update does a bounded amount of work, so its plan has an `outcome`. That begins as FINISHED. A
step that leaves work behind calls `request_update` or `mark_partial`, in any order, and no later
step undoes that. Only a read that fails, and so ends the update, replaces the outcome.

FINISHED ── request_update ──► MORE_WORK ── mark_partial ──► PARTIAL ◄── request_update ──┐
                                                                                          │
any outcome ── stop_at_damage ──► FINISHED        any outcome ── stop_at_miss ──► AWAITS_FETCH
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from cluster.interfaces import StorageError
from node.partition.queues.update import Eviction, ExpiredPart, GrantsAhead, Selection, Sorting
from node.store.tiering.errors import NotCached


class Outcome(Enum):
    """Says what follows an update.

    `is_partial` means that a later update may find more records to lease, so consumers should leave
    their credit here. `needs_update` means that the leader must plan again, even if this plan
    proposes nothing.
    """

    FINISHED = False, False  # Only a new event, such as an Append or a timer, brings more work.
    MORE_WORK = False, True  # For example, the entry is full.
    PARTIAL = True, True  # For example, records have yet to be classified.
    AWAITS_FETCH = True, False  # The end of the fetch causes the next update.

    def __init__(self, is_partial: bool, needs_update: bool) -> None:
        self.is_partial = is_partial
        self.needs_update = needs_update


# Globals are much faster to read than the members of an enum.
FINISHED, MORE_WORK, PARTIAL, AWAITS_FETCH = Outcome


@dataclass(slots=True)
class UpdatePlan:
    """Holds the scheduler's part of a QueueUpdate, and what remains after it."""

    granted: tuple[int, ...] = ()
    grant_terms: tuple[int, ...] = ()
    selected: tuple[Selection, ...] = ()
    ahead: GrantsAhead | None = None
    sorted: list[Sorting] = field(default_factory=list)
    dropped: tuple[int, ...] = ()
    dropped_parts: tuple[ExpiredPart, ...] = ()
    evicted: tuple[Eviction, ...] = ()
    late_acks: Mapping[int, int] = field(default_factory=dict)  # bits that leave waiting rows
    # The rows that lose records to leases, late acknowledgements or evictions.
    leased_rows: dict[int, None] = field(default_factory=dict)
    leases_requeued: bool = False  # it leases all records again that its entry requeues
    granted_before: int = 0  # the selector's count of granted records when the update began
    capacity: int = 0  # how many more records the queue may have on lease
    lacks_allowance: bool = False  # it has leased all that a pause or a rate limit allowed
    plain_records: int = 0  # left at the cursor and in no need of classification
    outcome: Outcome = FINISHED
    damage: StorageError | None = None  # cut the update short; the other fields are still valid
    miss: NotCached | None = None  # cut the update short, until the offloaded records are fetched

    @property
    def removes_records(self) -> bool:
        return bool(self.dropped or self.evicted)

    def request_update(self) -> None:
        """Asks for another update, for work that reveals no further records."""
        self.outcome = PARTIAL if self.outcome.is_partial else MORE_WORK

    def mark_partial(self) -> None:
        """Asks for another update, which may find more records to lease."""
        self.outcome = PARTIAL

    def stop_at_miss(self, miss: NotCached) -> None:
        self.miss = miss
        self.outcome = AWAITS_FETCH

    def stop_at_damage(self, damage: StorageError) -> None:
        self.damage = damage
        self.outcome = FINISHED


class BackgroundFetch:
    """Names offloaded records that the leader should fetch. Unlike a plan's `miss`, they do not
    hold up leasing."""

    def __init__(self) -> None:
        self.miss: NotCached | None = None

    def request(self, miss: NotCached) -> None:
        self.miss = miss

    def take(self) -> NotCached | None:
        """Returns the latest request since the last call."""
        miss, self.miss = self.miss, None
        return miss
