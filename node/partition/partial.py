"""Applies commands to a saved partition without restoring all of it.

An append needs the offsets and a few small tables, however large the queues are. It runs the same
code here as in a complete machine, so the two cannot reach different results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from cluster import features
from node.partition.machine import PartitionMachine
from node.partition.partition import CORE, TABLES
from node.partition.queues.context import QueueContext
from node.partition.queues.registry import Queues
from node.partition.redis_streams.table import EntryTable
from node.partition.state import StateTable, UnknownFormat

# A new instance does not take its group's version, which may rise between two replicas' loads.
_EMPTY = PartitionMachine(features.SHARED_GROUPS)
_EMPTY_SEGMENTS = dict(_EMPTY.whole_state())


class PartialMachine(PartitionMachine):
    """Restores each table when it is first used, and freezes only those.

    `segments` is the checkpoint, which is empty for a new instance of a shared group. It has None
    for the segments that `read` returns. The first use of a table raises what `read` raises, or
    UnknownFormat. Commands that replace the whole state need a `completed` machine.
    """

    is_partial = True

    def __init__(
        self,
        applied_index: int,
        segments: Mapping[bytes, bytes | None],
        read: Callable[[bytes], bytes],
    ) -> None:
        self.applied_index = applied_index
        self._segments = dict(segments or _EMPTY_SEGMENTS)
        self._read = read
        self._restored: dict[bytes, StateTable] = {}
        self._names: dict[bytes, list[bytes]] = {}  # of the segments, by table
        for name in sorted(self._segments):
            self._names.setdefault(name.partition(b"/")[0], []).append(name)
        if self._names.keys() - TABLES.keys() != {CORE}:
            raise UnknownFormat(f"a checkpoint with the tables {sorted(self._names)}")
        self._decode_core(self._segments[CORE] or read(CORE))
        self._saved_version = self.machine_version
        self._saved_first_offset = self.first_offset
        self._derive_offsets()

    @property
    def is_blank(self) -> bool:
        """True for a new instance until it gets a record or a subscription."""
        has_saved_tables = len(self._names) > 1
        has_subscriptions = b"queues" in self._restored or b"positions" in self._restored
        is_used = self.next_offset or has_saved_tables or has_subscriptions
        return not is_used and self.machine_version >= features.SHARED_GROUPS

    def restore_table(self, table_name: bytes) -> Any:
        """Loads a table from its segments, and makes it an ordinary attribute of the machine."""
        attribute = TABLES[table_name]
        table = self._empty_table(attribute)
        for name in self._names.get(table_name, ()):
            table.restore(name, self._segments[name] or self._read(name))
        if attribute == "dedup" and not table.is_whole():
            raise UnknownFormat("a checkpoint that lacks dedup ids")
        if attribute == "redrives":
            table.departed.raise_to(self._saved_first_offset)
        self._restored[table_name] = table
        setattr(self, attribute, table)
        return table

    def _empty_table(self, attribute: str) -> Any:
        """Returns a table that has only what the core segment says about it."""
        if attribute == "queues":
            return Queues(QueueContext(self.holes, self.compacted, self.machine_version))
        if attribute == "entries":
            return EntryTable(is_active=self._saved_version >= features.REDIS_STREAMS)
        table = type(getattr(_EMPTY, attribute))()
        if attribute == "producers":
            table.highest_expired_id = self._expired_id
        elif attribute == "dedup":
            table.first, table.next = self._dedup_bounds
        return table

    def completed(self) -> PartitionMachine:
        """Returns the complete machine, which takes over the tables and their unsaved changes."""
        machine = PartitionMachine.__new__(PartitionMachine)
        for attribute in vars(_EMPTY):
            setattr(machine, attribute, getattr(self, attribute))
        machine.queues.context.unreported.clear()
        return machine

    def _tables(self) -> dict[bytes, StateTable]:
        return self._restored

    def _table_bounds(self) -> tuple[int, int, int]:
        if b"producers" in self._restored:
            self._expired_id = self.producers.highest_expired_id
        if b"dedup" in self._restored:
            self._dedup_bounds = self.dedup.first, self.dedup.next
        return self._expired_id, *self._dedup_bounds

    def _prepare_tables(self, expired_id: int, dedup_first: int, dedup_next: int) -> None:
        self._expired_id = expired_id
        self._dedup_bounds = dedup_first, dedup_next


class _UnrestoredTable:
    """A descriptor that loads a table on first access. The instance attribute then hides it.

    `__getattr__` could do the same, but would slow down the access to every other attribute.
    """

    def __init__(self, table_name: bytes) -> None:
        self._table_name = table_name

    def __get__(self, machine: PartialMachine | None, _owner: type) -> Any:
        return self if machine is None else machine.restore_table(self._table_name)


for _table_name, _attribute in TABLES.items():
    setattr(PartialMachine, _attribute, _UnrestoredTable(_table_name))
