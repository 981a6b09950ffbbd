"""Describes the parts of a PartitionMachine that changes of entries need."""

from __future__ import annotations

from typing import Protocol

from node.partition.cleanup.compacted import CompactedOffsets
from node.partition.cleanup.holes import Holes
from node.partition.commands import Effect, Reply, Trim
from node.partition.queues.redrives import Redrives
from node.partition.queues.registry import Queues
from node.partition.redis_streams.idempotence import IdempotenceWindow
from node.partition.redis_streams.table import EntryTable
from node.partition.transactions import Transactions


class Partition(Protocol):
    applied_index: int
    machine_version: int
    first_offset: int
    stable_offset: int
    next_offset: int
    log_time_ms: int
    wall_time_ms: int
    stored_bytes_ever: int
    entries: EntryTable
    idempotence: IdempotenceWindow
    holes: Holes
    compacted: CompactedOffsets
    queues: Queues
    redrives: Redrives
    transactions: Transactions

    def count_records(self, first: int = 0, end: int | None = None) -> int: ...

    def live_offset(self, offset: int) -> int: ...

    def stored_bits(self, base: int, count: int) -> int: ...

    def trim(self, command: Trim) -> tuple[Reply, tuple[Effect, ...]]: ...
