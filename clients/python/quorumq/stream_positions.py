"""Partitions of a stream subscription that are a consumer's own for a while, and how far it is.

Its records come in order and are acknowledged one by one, in any order. What is told is a position:
behind the first ones that are all acknowledged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from quorumq.consumed import Action, ConsumedRecord, HeldRecords
from quorumq.v1 import messaging_pb2
from quorumq.v1.columns_pb2 import OpaqueDelivery
from quorumq.v1.messaging_pb2 import CommitPosition, ConsumeRequest

PartitionListener = Callable[[int], object]


class FailureReport(NamedTuple):
    """Holds the next delivery of a record that has failed, and what the program has asked for."""

    record: ConsumedRecord
    action: Action


@dataclass(slots=True)
class AssignedPartition:
    """`next_offset`: all below it has arrived. `position`: all below it is committed. `told`: the
    position that was told last on this stream, `asked` the highest on any. `is_back`: the node at
    the other end knows whose it is. `held`: what is not committed, in order.

    `is_transactional`: a transaction has enlisted one of its records, so retries rewind it.
    `attempts`: by offset, the next delivery_count and failed_attempts of a record that was given
    back. `paused`: the deliveries that wait for `resume_at` after it was rewound. `is_doubted`: the
    stored position may be ahead of the consumer's. `unreadable`: the offset of the last batch that
    could not be decoded.

    `reports`: by offset, the failures that await a verdict to retry or to skip. Of these, `unsent`
    were not sent on this stream, and `unanswered` have had no verdict at all. `skipped`: the
    uncommitted records that must not be delivered again."""

    generation: int
    next_offset: int
    position: int
    told: int
    asked: int = 0
    is_back: bool = True
    held: deque[HeldRecords] = field(default_factory=deque)
    is_transactional: bool = False
    attempts: dict[int, tuple[int, int]] = field(default_factory=dict)
    paused: list[HeldRecords] | None = None
    resume_at: float = 0.0
    is_doubted: bool = False
    unreadable: int = -1
    accepts_failures: bool = False
    reports: dict[int, FailureReport] = field(default_factory=dict)
    unsent: dict[int, None] = field(default_factory=dict)
    unanswered: set[int] = field(default_factory=set)
    skipped: set[int] = field(default_factory=set)

    def reached(self) -> int:
        """The position that can be committed."""
        for held in self.held:
            if (offset := held.first_undone()) is not None:
                return offset
        return self.next_offset


class StreamPositions:
    """`on_assigned` and `on_revoked` are told the partition."""

    def __init__(self, on_assigned: PartitionListener, on_revoked: PartitionListener) -> None:
        self._on_assigned = on_assigned
        self._on_revoked = on_revoked
        self._assigned: dict[int, AssignedPartition] = {}
        # By partition: the generations of commits without an answer on this stream, in order.
        self._unanswered: dict[int, deque[int]] = {}

    @property
    def is_idle(self) -> bool:
        """All that can be committed is, and all failures are answered."""
        return all(
            at.reached() <= at.position and not at.unanswered for at in self._assigned.values()
        )

    @property
    def is_told(self) -> bool:
        """All that can be committed was told on this stream. A verdict may add to that."""
        return all(
            at.reached() <= at.told and not (at.is_back and at.unanswered)
            for at in self._assigned.values()
        )

    def of(self, partition: int) -> AssignedPartition:
        """Returns a partition of which the program holds a record."""
        return self._assigned[partition]

    def current(self, partition: int, generation: int) -> AssignedPartition | None:
        at = self._assigned.get(partition)
        return at if at is not None and at.generation == generation else None

    def with_unsent_reports(self) -> list[tuple[int, AssignedPartition]]:
        return [(number, at) for number, at in self._assigned.items() if at.unsent and at.is_back]

    def begin_stream(self) -> None:
        self._unanswered.clear()
        for at in self._assigned.values():
            at.told, at.is_back = at.position, False

    def last_offsets(self) -> list[messaging_pb2.LastOffset]:
        return [
            messaging_pb2.LastOffset(
                partition=partition, generation=at.generation, next_offset=at.next_offset
            )
            for partition, at in self._assigned.items()
        ]

    @property
    def are_back(self) -> bool:
        return all(at.is_back for at in self._assigned.values())

    def assigned(self, event: messaging_pb2.Assigned) -> Sequence[HeldRecords]:
        """With the generation as before, it was nobody else's: what had arrived stays. Returns what
        is lost."""
        partition, position = event.partition, event.position
        known = self._assigned.get(partition)
        if known is not None and known.generation == event.generation:
            known.is_back = True
            known.accepts_failures = event.accepts_failures
            known.unsent = dict.fromkeys(known.reports)
            return ()
        lost = self.revoked(partition)
        at = AssignedPartition(event.generation, position, position, position)
        at.accepts_failures = event.accepts_failures
        self._assigned[partition] = at
        self._on_assigned(partition)
        return lost

    def revoked(self, partition: int) -> Sequence[HeldRecords]:
        """Returns what is lost: others may get it."""
        at = self._assigned.pop(partition, None)
        if at is None:
            return ()
        self._on_revoked(partition)
        for held in at.held:
            held.asked_below = at.asked
        return at.held

    def revoked_all(self) -> Sequence[HeldRecords]:
        return [held for partition in list(self._assigned) for held in self.revoked(partition)]

    def expected(self, delivery: OpaqueDelivery) -> int | None:
        """Returns the first offset that is new, or None if the delivery must be ignored."""
        if (at := self.current(delivery.partition, delivery.generation)) is None:
            return None
        if at.next_offset <= at.unreadable < delivery.base_offset:
            return None  # Its commit would skip the unreadable records.
        return at.next_offset

    def take(self, held: HeldRecords, next_offset: int) -> None:
        at = self._assigned[held.partition]
        at.next_offset = max(at.next_offset, next_offset)
        if held.left:
            at.held.append(held)

    def answered(self, partition: int) -> bool:
        """A commit has an answer, which does not tell its generation. Whether it is about the
        partition as it is assigned now."""
        generation = self._unanswered[partition].popleft()
        return self.current(partition, generation) is not None

    def committed(self, partition: int, position: int) -> Iterator[tuple[HeldRecords, int]]:
        """With what is settled by it, and how many records that are."""
        at = self._assigned.get(partition)
        if at is None:
            return
        at.position = max(at.position, position)
        if at.attempts:
            at.attempts = {key: counts for key, counts in at.attempts.items() if key >= position}
        if at.skipped:
            at.skipped = {offset for offset in at.skipped if offset >= position}
        for held in list(at.held):
            yield held, held.commit(at.position)
            if not held.left:
                at.held.remove(held)

    def tell_again(self, partition: int) -> None:
        if (at := self._assigned.get(partition)) is not None:
            at.told = at.position

    def tell_all_again(self) -> None:
        for at in self._assigned.values():
            at.told = at.position

    def next_request(self) -> ConsumeRequest | None:
        for partition, at in self._assigned.items():
            reached = at.reached()
            if reached > at.told:
                at.told, at.asked = reached, max(at.asked, reached)
                self._unanswered.setdefault(partition, deque()).append(at.generation)
                commit = CommitPosition(
                    partition=partition, generation=at.generation, position=reached
                )
                return ConsumeRequest(commit=commit)
        return None
