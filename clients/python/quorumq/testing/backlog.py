"""What a queue of the broker in memory has not settled in a partition, and what comes next."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import merge
from itertools import groupby, islice
from typing import NamedTuple

from quorumq.testing.tables import MemoryClock, MemoryPartition
from quorumq.v1 import admin_pb2, messaging_pb2

LEASED_TOGETHER_MAX = 500  # so that others get some too

Place = tuple[int, int]  # rank and offset: the lowest one comes first


class Failure(NamedTuple):
    """Of an attempt to process a record."""

    at_ms: int
    reason: str


@dataclass(slots=True)
class QueueRow:
    """A record that was leased before, or that has a time. Times are the loop's.

    `lease_id` 0: nobody has the record. Then it waits until `due_at`, and is dropped at
    `expires_at`. `was_lost` and `is_suspect` are set when a consumer is lost with it."""

    delivery_count: int = 0
    failures: list[Failure] = field(default_factory=list)
    due_at: float = 0.0
    expires_at: float = float("inf")
    lease_id: int = 0
    session_id: str = ""
    lease_ends_at: float = float("inf")
    was_lost: bool = False
    is_suspect: bool = False


class Backlog:
    """`next_offset`: records from there on were not looked at yet. Those without a row are in
    `_new`, in the order in which they come."""

    def __init__(
        self,
        partition: MemoryPartition,
        next_offset: int,
        config: admin_pb2.SubscriptionConfig,
        clock: MemoryClock,
    ) -> None:
        self.rows: dict[int, QueueRow] = {}  # by offset
        self._new: list[Place] = []
        self.partition = partition
        self._stored = partition.rows
        self._next_offset = next_offset
        self._config = config
        self._clock = clock

    def look(self) -> None:
        """Find what was stored since."""
        for offset in range(self._next_offset, len(self._stored)):
            record, _, append_time_ms = self._stored[offset]
            if not _matches(record.subject, self._config.subject_filter):
                continue
            due_at_ms = record.deliver_at_ms or append_time_ms + record.delay_ms
            expires_at_ms = record.expires_at_ms or append_time_ms + record.ttl_ms
            if due_at_ms == expires_at_ms == append_time_ms:
                insort(self._new, (self._rank(offset), offset))
                continue
            row = self.rows[offset] = QueueRow(due_at=self._clock.at(due_at_ms))
            if expires_at_ms != append_time_ms:
                row.expires_at = self._clock.at(expires_at_ms)
        self._next_offset = len(self._stored)

    def take(self, records_max: int) -> dict[int, QueueRow]:
        """What can be leased next, of one batch and one rank: consumers get the records of a lease
        by offset."""
        now = self._clock.now()
        waiting = sorted(
            (self._rank(offset), offset)
            for offset, row in self.rows.items()
            if not row.lease_id and row.due_at <= now
        )
        places: Iterable[Place] = merge(waiting, self._new)
        if self._config.ordered_by_key:
            places = self._first_of_keys(places)
        batches = groupby(places, lambda place: (place[0], self._stored[place[1]].base_offset))
        _, batch = next(batches, (None, iter(())))
        taken = list(islice(batch, min(records_max, LEASED_TOGETHER_MAX)))
        for place in taken:
            if place[1] not in self.rows:
                self._new.remove(place)
                self.rows[place[1]] = QueueRow()
        return {offset: self.rows[offset] for _, offset in taken}

    def next_suspect(self) -> dict[int, QueueRow]:
        """Returns the first suspect that waits for a consumer, by offset, or an empty dict."""
        waiting = sorted(at for at, row in self.rows.items() if row.is_suspect and not row.lease_id)
        return {at: self.rows[at] for at in waiting[:1]}

    def unsettled(self) -> list[int]:
        """Offsets."""
        return sorted([*self.rows, *(offset for _, offset in self._new)])

    def cancel(self, offset: int) -> messaging_pb2.SettlementOutcome:
        if offset >= len(self._stored):
            return messaging_pb2.SETTLEMENT_OUTCOME_NOT_FOUND
        if offset not in self.unsettled():
            return messaging_pb2.SETTLEMENT_OUTCOME_ALREADY_SETTLED
        if not self.rows.pop(offset, None):
            self._new.remove((self._rank(offset), offset))
        return messaging_pb2.SETTLEMENT_OUTCOME_SETTLED

    def describe(self) -> admin_pb2.SubscriptionPartition:
        now, unsettled = self._clock.now(), self.unsettled()
        floor = unsettled[0] if unsettled else len(self._stored)
        leased_records = sum(row.lease_id > 0 for row in self.rows.values())
        delayed = [row for row in self.rows.values() if not row.lease_id and row.due_at > now]
        told = admin_pb2.SubscriptionPartition(
            partition=self.partition.number,
            ack_floor=floor,
            backlog_records=len(unsettled) - leased_records,
            leased_records=leased_records,
            delayed_records=len(delayed),
            next_offset=len(self._stored),
        )
        if unsettled:
            due_at_ms = min(map(self._due_at_ms, unsettled))
            told.oldest_unsettled_ms = max(0, self._clock.now_ms() - due_at_ms)
        return told

    def _due_at_ms(self, offset: int) -> int:
        record, _, append_time_ms = self._stored[offset]
        return max(record.deliver_at_ms, append_time_ms + record.delay_ms)

    def _rank(self, offset: int) -> int:
        """Priorities would break the order of keys."""
        return 0 if self._config.ordered_by_key else -self._stored[offset].record.priority

    def _first_of_keys(self, places: Iterable[Place]) -> Iterator[Place]:
        """A record that was leased before keeps its key until it is settled."""
        first = {self._key(at): at for at, row in self.rows.items() if row.delivery_count}
        for place in places:
            if first.setdefault(self._key(place[1]), place[1]) == place[1]:
                yield place

    def _key(self, offset: int) -> bytes | int:
        """A record without key waits for no other."""
        record = self._stored[offset].record
        return record.key if record.HasField("key") else offset


def _matches(subject: str, pattern: str) -> bool:
    """`*` in the pattern is one word, `#` any number of words. An empty pattern takes all."""
    return not pattern or _match(subject.split(".") if subject else [], pattern.split("."))


def _match(words: Sequence[str], pattern: Sequence[str]) -> bool:
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(_match(words[at:], pattern[1:]) for at in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and _match(words[1:], pattern[1:])
