"""Defines the commands that remove records by retention and compaction."""

from dataclasses import dataclass

from node.partition.cleanup.holes import Hole
from node.partition.commands.base import Command, Reply


@dataclass(slots=True)
class Trim(Command):
    """Removes the records below `first_offset`, and those in `holes`.

    The first offset never decreases or passes the next offset. A hole is ignored if it is partly
    removed already or includes the last record. `is_purge` marks an operator's deletion, which
    queues do not count as dropped records.
    """

    first_offset: int
    holes: tuple[Hole, ...] = ()
    is_purge: bool = False


@dataclass(slots=True)
class Trimmed(Reply):
    """Is both reply and effect: no record is left below `first_offset` or in `holes`."""

    first_offset: int
    holes: tuple[Hole, ...] = ()
    records: int = 0  # the number removed


@dataclass(slots=True)
class Compact(Command):
    """Removes the records in `bits` from the chunk that begins at `base_offset`, except those that
    are not `PartitionMachine.removable`. `stored_bytes` is their share of their batches.

    From machine version 30 on, `is_retention` marks records that go as a Trim would remove them.
    """

    base_offset: int
    bits: int
    stored_bytes: int
    is_retention: bool = False


@dataclass(slots=True)
class EndCompaction(Command):
    """Records the outcome of a round that examined the keys below `scanned_offset`.

    No record below `clean_offset` has an older one of its key any more. The round removed the
    tombstones that have been alone since `expired_until_ms`, and `has_tombstones` if it found new
    ones. It `has_held_records` if it had to keep some for a queue.
    """

    scanned_offset: int
    clean_offset: int
    expired_until_ms: int = 0
    has_tombstones: bool = False
    has_held_records: bool = False


@dataclass(slots=True)
class RecordsCompacted(Reply):
    """Is both the reply to a step of compaction and its effect. `held_records` had to stay."""

    records: int = 0
    stored_bytes: int = 0
    held_records: int = 0
