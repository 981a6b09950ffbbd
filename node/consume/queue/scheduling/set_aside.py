"""What waits for a consumer that takes larger messages than those that had room.

Whoever was full then, or not active, may take it. So it is kept by who refused it, and looked at
again only when another kind of consumer has room, as much at a time as that one can hold: to know
whether a record fits, its batch has to be read.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable

from node.consume.queue.scheduling.attached import AttachedConsumer
from node.read.request import Taken

_OFFERED_MAX = 10_000  # records; the oldest is forgotten, and may be refused once more


class SetAside:
    """Numbers of rows, or of keys."""

    def __init__(self) -> None:
        self._refused_by: dict[frozenset[Taken], OrderedDict[int, int]] = {}  # numbers, by offset
        # By offset: who had refused the records that are offered again.
        self._offered: OrderedDict[int, frozenset[Taken]] = OrderedDict()

    def add(self, number: int, refusers: Iterable[AttachedConsumer], *, offset: int) -> None:
        """Who refused the record at `offset` before still counts, or it would go back and forth
        between consumers that have room in turns. Others of its row or key may be smaller."""
        kinds = frozenset(consumer.taken for consumer in refusers)
        kinds = kinds.union(self._offered.pop(offset, ()))
        for before, numbers in list(self._refused_by.items()):
            if numbers.pop(offset, None) is not None:  # its row was offered for another record
                kinds |= before
                if not numbers:
                    del self._refused_by[before]
        self._refused_by.setdefault(kinds, OrderedDict())[offset] = number

    def has_any_for(self, taken: Taken) -> bool:
        """Returns whether a record waits that no consumer with these limits has refused."""
        return any(taken not in kinds for kinds in self._refused_by)

    def take_for(self, takers: Iterable[AttachedConsumer], there: Container[int]) -> list[int]:
        """Those that one of the takers has not refused. What is not `there` is forgotten."""
        if not self._refused_by:
            return []
        room: dict[Taken, int] = {}
        for taker in takers:
            room[taker.taken] = room.get(taker.taken, 0) + taker.records_left
        found = []
        for kinds, numbers in list(self._refused_by.items()):
            left = sum(records for taken, records in room.items() if taken not in kinds)
            while numbers and left > 0:
                offset, number = numbers.popitem(last=False)
                if number in there:
                    self._offered[offset] = kinds
                    found.append(number)
                    left -= 1
            if not numbers:
                del self._refused_by[kinds]
        while len(self._offered) > _OFFERED_MAX:
            self._offered.popitem(last=False)
        return found

    def clear(self) -> None:
        self._refused_by.clear()
        self._offered.clear()
