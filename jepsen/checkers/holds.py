"""Who held which record of a queue, from which event to which.

Consumers lose sessions, and a client may hand out what it got before without knowing that. So a
delivery alone proves nothing. What proves that a session lived is another record: delivered before,
to nobody else, and settled afterwards with success. Leases can also be ordered: a lease is granted
after its consumer's first request and before its delivery.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Container, Iterable
from typing import NamedTuple

from jepsen.checkers.records import Records

NOBODY, SEVERAL = -1, -2


class Redelivery(NamedTuple):
    """`holder` got the record with the event `since`, and `process` with the event `event`.
    `was_given_up`: the first one had said what is to become of it."""

    row: int
    holder: int
    since: int
    was_given_up: bool
    process: int
    event: int


class Holds:
    """By row: events, -1 = never, or processes, NOBODY or SEVERAL."""

    def __init__(self, records: Records, dead: Container[int]) -> None:
        self.first = array("q")  # delivery
        self.holder = array("q")  # who got it last
        self.since = array("q")
        self.given_up = array("q")  # by the holder
        self.finisher = array("q")  # who said that it is done, or a dead letter
        self.done = array("q")  # when that was said first
        self.settled = array("q")  # when that was accepted, and nobody else had said it
        self.settled_since = array("q")  # when it was said
        self.settler = array("q")  # whose settlement that was
        self.may_be_done = bytearray()
        self.redelivered: list[Redelivery] = []
        self.opened: dict[int, int] = {}  # process -> its session certainly began later
        self.closed: dict[int, int] = {}
        self._records = records
        self._dead = dead  # rows
        self._received: dict[tuple[int, int], int] = {}  # redelivered row, process -> last delivery
        self._proofs: dict[tuple[int, int], tuple[list[int], list[int]]] | None = None

    def __len__(self) -> int:
        return len(self.first)

    def add_row(self) -> None:
        for column in (
            self.first,
            self.holder,
            self.since,
            self.given_up,
            self.finisher,
            self.done,
            self.settled,
            self.settled_since,
            self.settler,
        ):
            column.append(-1)
        self.may_be_done.append(0)

    def deliver(self, row: int, process: int, event: int) -> None:
        holder = self.holder[row]
        if holder == NOBODY:
            self.first[row] = event
        else:
            was_given_up = self.given_up[row] >= 0 or holder in self.closed
            again = Redelivery(row, holder, self.since[row], was_given_up, process, event)
            self.redelivered.append(again)
            self._received[row, holder] = self.since[row]
            self._received[row, process] = event
        self.holder[row] = process
        self.since[row] = event
        self.given_up[row] = -1

    def give_up(self, row: int, process: int, event: int, *, is_done: bool) -> None:
        """A process says what is to become of it."""
        if self.holder[row] == process and self.given_up[row] < 0:
            self.given_up[row] = event
        if not is_done:
            return
        if self.finisher[row] != process:
            self.finisher[row] = process if self.finisher[row] == NOBODY else SEVERAL
        if self.done[row] < 0:
            self.done[row] = event

    def settle(self, row: int, process: int, since: int, event: int) -> None:
        """That it is done was said with the event `since`, and accepted. Nodes accept it too when
        somebody else was faster, so it proves something only of a single one."""
        self.may_be_done[row] = 1
        if self.finisher[row] == process and self.settled[row] < 0:
            self.settled[row] = event
            self.settled_since[row] = since
            self.settler[row] = process

    def follows_final_lease(self, again: Redelivery) -> bool:
        """Returns whether a lease was certainly granted after the one that settled the record."""
        received = self._received.get((again.row, self.settler[again.row]))
        return received is not None and self.opened[again.process] > received

    def lived(self, process: int, partition: int, first: int, last: int) -> bool:
        """Whether one session of the process certainly lasted from one event to another."""
        if self._proofs is None:
            self._proofs = self._prove(r.row for r in self.redelivered)
        begins, ends = self._proofs.get((process, partition), ((), ()))
        place = bisect_right(begins, first)
        return place > 0 and ends[place - 1] >= last

    def _prove(
        self, redelivered: Iterable[int]
    ) -> dict[tuple[int, int], tuple[list[int], list[int]]]:
        """By process and partition: when known sessions began, in order, and when the last of all
        that began until then still lived."""
        doubtful = frozenset(redelivered)
        spans: dict[tuple[int, int], list[tuple[int, int]]] = {}
        for row, settled in enumerate(self.settled):
            if row in self._dead:
                continue  # settling a dead letter succeeds even if the lease was lost
            if settled >= 0 and row not in doubtful and self.given_up[row] >= 0:
                where = self.holder[row], self._records.partitions[row]
                spans.setdefault(where, []).append((self.since[row], self.given_up[row]))
        proofs = {}
        for where, found in spans.items():
            found.sort()
            ends, longest = [], -1
            for _, end in found:
                longest = max(longest, end)
                ends.append(longest)
            proofs[where] = [begin for begin, _ in found], ends
        return proofs
