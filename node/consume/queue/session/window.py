"""How a consumer's window is shared among the partitions it consumes, which other nodes may lead.

Each leader has an allowance, and may give records up to it without asking. What all of them may
still give and what the consumer holds is never more than the window. Room goes to partitions whose
records wait for it; where there is none, unused allowance is taken back from one that has nothing
to give. Taking back needs an answer, for records may be on their way: it rests on no timeout.

Records are what is shared; each brings its part of the bytes that are free. Larger records use the
bytes up before, and what is left of the records is then free for others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from node.v1 import consume_pb2 as pb

_IDLE = pb.BACKLOG_STATE_IDLE
_STARVED = pb.BACKLOG_STATE_STARVED


class Allowance(NamedTuple):
    """What a leader is to be told: totals since it was attached."""

    partition: int
    records: int
    size: int
    number: int


@dataclass(slots=True)
class WindowShare:
    """Of one partition. `records` and `size` are allowed, `given_*` of these used, `held_*` of the
    given unsettled; all as the leader last told. `asked`: the number of an Allow that takes back,
    until it is answered; 0 = none."""

    is_told: bool = False  # what the consumer holds of it is known
    is_paused: bool = False
    backlog: int = pb.BACKLOG_STATE_UNSPECIFIED
    records: int = 0
    size: int = 0
    given_records: int = 0
    given_size: int = 0
    held_records: int = 0
    held_size: int = 0
    number: int = 0
    asked: int = 0
    fed_at: int = 0

    @property
    def unused(self) -> tuple[int, int]:
        """Records and bytes that its leader may still give."""
        records, size = self.records - self.given_records, self.size - self.given_size
        return (records, size) if records > 0 and size > 0 else (0, 0)


class Window:
    """`records` and `size` may change at any time, `partitions` is how many are consumed. After
    each change `allowances` tells what to say to whom. `is_held_back`: there is room that records
    wait for, and too little of it to be worth a message yet; it is given when `allowances` is asked
    for all. `may_hold`: partitions of which the consumer brings records along; nobody is allowed
    anything before their leaders told how many."""

    def __init__(
        self, records: int, size: int, *, partitions: int, may_hold: Iterable[int] = ()
    ) -> None:
        self.records = records
        self.size = size
        self.is_held_back = False
        self._partitions = partitions
        self._may_hold = dict.fromkeys(may_hold)
        self._shares: dict[int, WindowShare] = {}  # by partition
        # Of partitions without a leader: what they may still be given, and the consumer holds.
        self._lost: dict[int, WindowShare] = {}
        self._paused: dict[int, None] = {}
        self._feedings = 0
        self._free_records, self._free_size = 0, 0  # when it was last looked at

    def attached(self, partition: int, *, holds_none: bool) -> None:
        """A leader knows of the consumer; it has no allowance yet, and gets none before it is known
        how much the consumer holds."""
        self._shares[partition] = WindowShare(holds_none, partition in self._paused)

    def lost(self, partition: int) -> None:
        """Its leader is gone. What it may have given counts until the next one tells: one that goes
        before that changes nothing."""
        share = self._shares.pop(partition, None)
        if share is not None and share.is_told:
            self._lost[partition] = share

    def forget(self, partition: int) -> None:
        """It has had no leader for so long that the others get its room."""
        self._may_hold.pop(partition, None)
        self._lost.pop(partition, None)

    def pause(self, partition: int, is_paused: bool) -> None:
        if is_paused:
            self._paused[partition] = None
        else:
            self._paused.pop(partition, None)
        if share := self._shares.get(partition):
            share.is_paused = is_paused

    def told(self, state: pb.ConsumerState) -> None:
        """By the leader of a partition."""
        self._may_hold.pop(state.partition, None)
        self._lost.pop(state.partition, None)
        share = self._shares.get(state.partition)
        if share is None:
            return
        share.is_told = True
        share.backlog = state.backlog
        share.given_records, share.given_size = state.given_records, state.given_bytes
        share.held_records, share.held_size = state.held_records, state.held_bytes
        if state.allow_number == share.number:
            share.asked = 0
            share.records, share.size = state.allowed_records, state.allowed_bytes

    @property
    def free(self) -> tuple[int, int]:
        """Records and bytes that nobody may give and the consumer does not hold."""
        if self._may_hold:
            return 0, 0
        records, size = self.records, self.size
        for shares in (self._shares, self._lost):
            for share in shares.values():
                unused_records, unused_size = share.unused
                records -= share.held_records + unused_records
                size -= share.held_size + unused_size
        return records, size

    def allowances(self, *, of_all: bool = False) -> Iterator[Allowance]:
        """What is to be told now. `of_all`: also room that is no more than a few records."""
        records, size = self._free_records, self._free_size = self.free
        if size <= 0:
            records = min(records, 0)
        able = [
            (partition, share)
            for partition, share in self._shares.items()
            if share.is_told and not share.is_paused and not share.asked
        ]
        starved = [pair for pair in able if pair[1].backlog == _STARVED]
        starved.sort(key=lambda pair: pair[1].fed_at)
        # In pieces that are worth a message, and a cut through a stored batch.
        piece = max(1, self.records // (2 * self._partitions))
        if of_all:
            piece = max(1, min(piece, records))
        is_short = bool(starved) and records < piece
        self.is_held_back = is_short and records > 0
        for left, (partition, share) in zip(range(len(starved), 0, -1), starved, strict=True):
            if records < piece:
                break
            part = max(piece, records // left)
            records -= part
            yield self._more(partition, share, part)
        if not starved:
            yield from self._level(able, records)
        if is_short:
            yield from self._take_back()
        for partition, share in self._shares.items():
            if (share.is_paused or records < 0) and not share.asked and share.unused[0]:
                yield self._less(partition, share, 0)

    def _level(self, able: list[tuple[int, WindowShare]], records: int) -> Iterator[Allowance]:
        """Nobody waits, and new records may come to any partition: who has less than half of an
        even part gets the rest of it."""
        even = max(1, self.records // self._partitions)
        for partition, share in able:
            unused, _ = share.unused
            if 2 * unused < even and records > 0:
                part = min(records, even - unused)
                records -= part
                yield self._more(partition, share, part)

    def _take_back(self) -> Iterator[Allowance]:
        """Half of what a partition has that has nothing to give; from the richest."""
        idle = [
            (share.unused[0], partition, share)
            for partition, share in self._shares.items()
            if share.backlog == _IDLE and share.unused[0] and not share.asked
        ]
        if idle:
            unused, partition, share = max(idle, key=lambda row: row[0])
            yield self._less(partition, share, unused // 2)

    def _more(self, partition: int, share: WindowShare, records: int) -> Allowance:
        unused_records, unused_size = share.unused
        size = max(1, self._free_size * records // self._free_records)
        self._feedings += 1
        share.fed_at = self._feedings
        if share.backlog == _STARVED:
            share.backlog = pb.BACKLOG_STATE_UNSPECIFIED  # until it is told again
        share.number += 1
        share.records = share.given_records + unused_records + records
        share.size = share.given_size + unused_size + size
        return Allowance(partition, share.records, share.size, share.number)

    def _less(self, partition: int, share: WindowShare, records: int) -> Allowance:
        """Only so many are left. The share stays as it is until the leader has answered."""
        unused_records, unused_size = share.unused
        share.number += 1
        share.asked = share.number
        size = share.given_size + unused_size * records // max(1, unused_records)
        return Allowance(partition, share.given_records + records, size, share.number)
