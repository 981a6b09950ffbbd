"""Keeps removed records out of the batches that leave a node.

A batch stays on the disk as long as one of its records lives, and is rewritten only if much of it
has been removed (sweeper.py). Backups, mirrors and uploads must not pass such a batch on as it is,
because somebody may have asked for the removed records to be erased.
"""

from dataclasses import dataclass, replace
from typing import Self

from cluster.buffers import Buffer
from node.base.records.sparse import erased
from node.partition.cleanup.compacted import CompactedOffsets
from node.partition.commands import Append
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import range_bits
from node.store.replica import codec
from node.store.replica.rows import stored_batch
from node.store.storage.record_index import RecordRow


@dataclass(frozen=True, slots=True)
class Erasure:
    """The records that a partition has removed from batches that it may still store."""

    first_offset: int
    compacted: CompactedOffsets

    @classmethod
    def of(cls, machine: PartitionMachine) -> Self:
        """The result is valid until the next command is applied, unless it is `frozen`."""
        return cls(machine.first_offset, machine.compacted)

    def frozen(self) -> Self:
        return replace(self, compacted=self.compacted.frozen())

    def bits(self, row: RecordRow) -> int:
        """Returns which of a row's records are removed."""
        trimmed = min(max(0, self.first_offset - row.base_offset), row.record_count)
        return range_bits(0, trimmed) | self.compacted.bits(row.base_offset, row.record_count)

    def covers(self, row: RecordRow) -> bool:
        """Returns whether none of a row's records is left."""
        return self.compacted.skip(max(row.base_offset, self.first_offset)) >= row.next_offset

    def batch(self, row: RecordRow, command: Buffer) -> bytes:
        """Returns the live records of a row, given the encoded command that has appended it."""
        return erased(bytes(stored_batch(row, command)), row.record_count, self.bits(row))

    def command(self, row: RecordRow, command: bytes | memoryview) -> bytes | memoryview:
        """Returns the encoded command of a row with only its live records."""
        if not self.bits(row):
            return command
        append = codec.decode(command)
        assert isinstance(append, Append), f"entry {row.entry_index} holds no records"
        return codec.encode(replace(append, batch=self.batch(row, command)))


def may_have_erased(machine: PartitionMachine, appended_at_ms: int) -> bool:
    """Returns whether a record of that time may have been deleted or compacted. Retention and
    consumption do not count, because a standby repeats those from a log that is far behind."""
    if machine.has_erased:
        return True
    return any(one.last_at_ms >= appended_at_ms for one in machine.accounts.deletions.removals[-1:])
