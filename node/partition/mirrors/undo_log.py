"""Holds the recent progress of consumers in a standby's partition, so that it can be undone.

A worker publishes its result and then acknowledges its job. A standby copies the two partitions
independently, so it may have the acknowledgement without the result. A forced promotion therefore
undoes the progress that the other partitions may not have caught up with (undoing.py).

The log has two periods. Progress enters the current one. Once all partitions are complete up to the
time at which that began, the previous period is discarded, and the current one takes its place.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import batched
from typing import Self

from node.partition.cleanup.holes import Hole
from node.partition.commands import UNSTAMPED, Compact, GroupMark, Trim
from node.partition.offset_bits import BLOCK_OFFSETS, bytes_of, first_bit, split_by_block
from node.partition.positions import Position
from node.v1 import command_pb2 as pb

type Removal = Trim | Compact


@dataclass(slots=True)
class Period:
    """Holds what consumers have finished in a period. Both mappings are by subscription id.

    `acknowledged` has the offsets of a queue, as bits by block number. `positions` has the position
    that a stream had before its first commit. `removals` would have deleted those records, and are
    applied when the period is discarded.
    """

    acknowledged: dict[str, dict[int, int]] = field(default_factory=dict)
    positions: dict[str, Position] = field(default_factory=dict)
    removals: list[Removal] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        return not (self.acknowledged or self.positions or self.removals)

    def add_acknowledged(self, subscription_id: str, base: int, bits: int) -> None:
        for number, part in split_by_block(base, bits):
            blocks = self.acknowledged.setdefault(subscription_id, {})
            blocks[number] = blocks.get(number, 0) | part

    def add_removal(self, removal: Removal) -> None:
        match self.removals[-1:], removal:
            case [Trim(holes=()) as last], Trim() if last.first_offset <= removal.first_offset:
                self.removals[-1] = removal
            case _:
                self.removals.append(removal)

    def first_offsets(self) -> Iterator[int]:
        """Yields, for each subscription, the lowest offset that an undo would deliver again."""
        yield from (former.position for former in self.positions.values())
        for blocks in self.acknowledged.values():
            number = min(blocks)
            yield number * BLOCK_OFFSETS + first_bit(blocks[number])

    def store(self, message: pb.UndoPeriod) -> None:
        for subscription_id, blocks in sorted(self.acknowledged.items()):
            stored = {number: bytes_of(bits) for number, bits in blocks.items()}
            message.queues.add(subscription_id=subscription_id, blocks=stored)
        for subscription_id, former in sorted(self.positions.items()):
            message.streams.add(
                subscription_id=subscription_id,
                position=former.position,
                metadata=former.metadata,
                mark={"offset": former.group_offset, "leader_epoch": former.leader_epoch},
            )
        for removal in self.removals:
            message.removals.append(_removal_message(removal))

    @classmethod
    def restored(cls, message: pb.UndoPeriod) -> Self:
        period = cls(removals=list(map(_removal_of, message.removals)))
        for queue in message.queues:
            blocks = {n: int.from_bytes(bits, "little") for n, bits in queue.blocks.items()}
            period.acknowledged[queue.subscription_id] = blocks
        for stream in message.streams:
            mark = GroupMark(0, 0, stream.mark.offset, stream.mark.leader_epoch)
            former = Position(stream.position, 0, 0, stream.metadata, mark)
            period.positions[stream.subscription_id] = former
        return period


@dataclass(slots=True)
class UndoLog:
    """`current` began at `began_at_ms`, by the standby's clock."""

    began_at_ms: int = 0
    previous: Period = field(default_factory=Period)
    current: Period = field(default_factory=Period)

    @property
    def periods(self) -> tuple[Period, Period]:
        return self.previous, self.current

    @property
    def is_empty(self) -> bool:
        return self.previous.is_empty and self.current.is_empty

    @property
    def has_removals(self) -> bool:
        return bool(self.previous.removals or self.current.removals)

    def needs_records_below(self, end: int) -> bool:
        return any(first < end for period in self.periods for first in period.first_offsets())

    def forget(self, subscription_id: str) -> None:
        for period in self.periods:
            period.acknowledged.pop(subscription_id, None)
            period.positions.pop(subscription_id, None)

    def store(self, message: pb.UndoLog) -> None:
        message.began_at_ms = self.began_at_ms
        self.previous.store(message.previous)
        self.current.store(message.current)

    @classmethod
    def restored(cls, message: pb.UndoLog) -> Self:
        previous = Period.restored(message.previous)
        return cls(message.began_at_ms, previous, Period.restored(message.current))


def _removal_message(removal: Removal) -> pb.Command:
    if isinstance(removal, Trim):
        holes = (number for hole in removal.holes for number in hole)
        return pb.Command(trim=pb.Trim(first_offset=removal.first_offset, holes=holes))
    compact = pb.Compact(
        base_offset=removal.base_offset,
        bits=bytes_of(removal.bits),
        stored_bytes=removal.stored_bytes,
    )
    return pb.Command(compact=compact)


def _removal_of(message: pb.Command) -> Removal:
    if message.HasField("trim"):
        holes = map(Hole._make, batched(message.trim.holes, len(Hole._fields), strict=True))
        return Trim(UNSTAMPED, message.trim.first_offset, tuple(holes))
    compact = message.compact
    bits = int.from_bytes(compact.bits, "little")
    return Compact(UNSTAMPED, compact.base_offset, bits, compact.stored_bytes, is_retention=True)
