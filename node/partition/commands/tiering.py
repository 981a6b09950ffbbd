"""Defines the command that moves records to the remote store (machine version 20)."""

from dataclasses import dataclass
from typing import NamedTuple

from node.partition.commands.base import Command, Reply


class RemoteBlock(NamedTuple):
    """Summarizes the adjacent batches that are read from the remote store together.

    `start_bytes` and `end_bytes` are the partition's `stored_bytes_ever` before and after them. The
    indexes and append times are those of the first and the last batch, and no time is corrected.
    `delay_ms` and `deliver_at_ms` are the highest of any record, and `features` has the bits of all
    batches. The last two fields are the sizes of the block's pieces in the object.
    """

    base_offset: int
    next_offset: int
    start_bytes: int
    end_bytes: int
    first_index: int
    last_index: int
    first_time_ms: int
    last_time_ms: int
    created_max_ms: int
    delay_ms: int
    deliver_at_ms: int
    features: int
    commands_bytes: int
    rows_bytes: int


@dataclass(frozen=True, slots=True, repr=False)
class RemoteSegment:
    """Describes the object `name`, which is encrypted with `key`. It has every batch that had a
    record with base_offset <= offset < next_offset when it was built."""

    name: str
    key: bytes
    base_offset: int
    blocks: tuple[RemoteBlock, ...]

    @property
    def next_offset(self) -> int:
        return self.blocks[-1].next_offset

    @property
    def object_bytes(self) -> int:
        return sum(block.commands_bytes + block.rows_bytes for block in self.blocks)

    def __repr__(self) -> str:
        """Omits the key, because commands appear in logs."""
        return f"RemoteSegment({self.name!r}, {self.base_offset} to {self.next_offset})"


@dataclass(slots=True)
class Offload(Command):
    """Records that a segment is durable in the remote store, so that replicas delete their copies.

    It is refused unless the segment continues the remote part. Its stamp is ignored, because a
    mirror's copy offloads by itself and must keep the clocks of its source.
    """

    segment: RemoteSegment


@dataclass(slots=True)
class Offloaded(Reply):
    """Is both the reply to an accepted Offload and its effect."""

    segment: RemoteSegment
