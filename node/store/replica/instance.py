"""Stores one partition of a shared group, as a range of the group's pages.

A *page* is a named value in the on-disk part of the group's checkpoint. The instance's state
machine is saved as named *segments*, of which the small ones share one page, the *head*.

    i  topic number u64                      InstanceHead
    i  topic number u64, s, segment name     a large segment of the machine's checkpoint
    i  topic number u64, r, base offset u64  a row of the record index
    i  topic number u64, e, base offset u64  the command that appended the row's batch
    i  topic number u64, k, base offset u64  or a reference to that command in the group's log
    x  topic number u64                      the compaction serial up to which sweeper.py is done

Applying a small append copies it out of the log, and a large one stays there (retained_entries.py).
Like the rows of a dedicated partition, the pages of a batch are written at once, and replay writes
them again. The others change only at a checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from cluster.interfaces import (
    CorruptEntry,
    CorruptRow,
    EngineSnapshot,
    Entry,
    FrozenState,
    StorageError,
    WriteBatch,
)
from cluster.pages import Pages
from node.partition.cleanup.retention import BatchLocation
from node.partition.commands import (
    Append,
    ChangeMqttSession,
    Command,
    Configure,
    MarkIdle,
    OpenQueue,
    SetMachineVersion,
    Stamp,
)
from node.partition.machine import PartitionMachine
from node.partition.partial import PartialMachine
from node.partition.queues.stored_failures import LEFT_IN_STORE, is_failures_segment
from node.partition.state import FrozenPartition, UnknownFormat
from node.partition.time_corrections import TimeCorrections
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.retained_entries import REFERENCED_BYTES_MIN, Reference
from node.store.replica.shared_entries import ADDRESS, FOR_INSTANCE
from node.store.replica.store import PartitionStore
from node.store.replica.stored_segments import StoredSegments
from node.store.storage import keys
from node.store.storage.record_index import RecordRow
from node.v1.shared_pb2 import InstanceHead

# Beyond either limit, a segment gets a page of its own instead of a place in the head.
_INLINE_BYTES_MAX = 512
_INLINE_SEGMENTS_MAX = 24
_RECENT_APPENDS_MAX = 256
BATCH_OVERHEAD_BYTES = 100  # the keys, the row and the header of the command, once compressed
_PAGES_OVERHEAD_BYTES = 100  # the key of the head, and the group's small pages about the instance
_SEGMENT_PAGE_BYTES = 1 << 10  # the assumed size of a segment that has its own page
# Estimates for `memory_bytes`. On a leader, most of the services' memory belongs to queues.
_PARTIAL_BYTES = 8 << 10
_COMPLETE_BYTES = 12 << 10
_DECODED_SEGMENT_BYTES = 1 << 10
_SERVED_QUEUE_BYTES = 30 << 10

# The commands that a PartialMachine can apply.
_PARTIAL_COMMANDS = frozenset(
    (Append, ChangeMqttSession, Configure, MarkIdle, OpenQueue, SetMachineVersion)
)

UNSWEPT = b"x"

Segment = tuple[bytes, bytes | None]  # a name and its data, or None for a deletion
ReadPage = Callable[[bytes], bytes | None]


def head_name(number: int) -> bytes:
    return b"i" + number.to_bytes(8)


def segment_name(number: int, name: bytes) -> bytes:
    return head_name(number) + b"s" + name


def unswept_name(number: int) -> bytes:
    return UNSWEPT + number.to_bytes(8)


class InstanceStore(PartitionStore):
    """A PartitionStore whose log entries are the commands of one instance, numbered from 1.

    It starts with a PartialMachine, which restores only the tables that an append needs. Call
    `complete` before any other use. `saved` maps the name of each stored segment to its data, or to
    None if it has its own page.
    """

    index: InstanceIndex
    _has_own_log = False

    def __init__(self, number: int, head: InstanceHead, pages: Pages, **arguments: Any) -> None:
        self.saved = _saved_segments(head)
        read = partial(_loaded_segment, number, pages.get)
        machine = PartialMachine(head.applied_index, self.saved, read)
        super().__init__(is_only_partition=True, machine=machine, **arguments)
        self.number = number
        self._pages = pages
        self.was_read = head.applied_index > 0  # It was loaded from disk, and is not new.
        self.recoveries = head.recoveries  # the group's forced recoveries that it has applied
        self.saved_bytes = head.saved_bytes  # `disk_bytes` as the stored head has it
        # While the machine is partial, appends add to this, which saves reading the index.
        self._estimated_bytes = head.saved_bytes or _PAGES_OVERHEAD_BYTES
        self._measured_bytes = 0  # caches `_record_bytes`
        self._measured_index = 0  # the applied index for which that is valid
        # The group's log index of each recent large append, by its index in the instance.
        # Deliveries use it to read the batch from the log's cache.
        self._recent_appends: dict[int, int] = {}
        self._last_small_append = 0, b""  # its index in the instance, and the command
        self.applied_bytes = 0  # the size of the commands applied since it was loaded
        # While the instance is led here, these include the commands in flight.
        self.proposed_index = 0
        self.proposed_bytes = 0
        self.used_at_ms = 0  # monotonic time
        if TimeCorrections.SEGMENT in self.saved:
            self._follow_corrections()

    @property
    def paged_names(self) -> list[bytes]:
        return [name for name, data in self.saved.items() if data is None]

    @property
    def is_partial(self) -> bool:
        return self.machine.is_partial

    def memory_bytes(self) -> int:
        """Estimates the memory of the instance, and of its services while it is led here."""
        if self.machine.is_partial:
            return _PARTIAL_BYTES
        served_queues = len(self.machine.queues) if self.leader_term else 0
        size = _COMPLETE_BYTES + len(self.saved) * _DECODED_SEGMENT_BYTES
        return size + served_queues * _SERVED_QUEUE_BYTES

    def complete(self) -> None:
        """Restores the remaining tables. Raises CorruptRow or UnknownFormat."""
        if isinstance(self.machine, PartialMachine):
            self.machine = self.machine.completed()
            self._attach_segments()

    def _attach_segments(self) -> None:
        read = partial(_stored_segment, self.number, self.saved, self._pages)
        self.machine.queues.context.segments = StoredSegments(read, self._pages.request_checkpoint)

    def apply_command(
        self,
        entry: Entry,
        data: bytes | memoryview | Reference,
        command: Command,
        batch: WriteBatch,
    ) -> object:
        """Applies a command of the group's entry as the instance's next entry, and returns the
        reply. `data` is what to store for its batch: the command, or a reference to the log."""
        machine = self.machine
        index = machine.applied_index + 1
        if self.leader_term and type(command) is Append:
            self._remember_append(index, entry, data)
        if machine.is_partial and type(command) not in _PARTIAL_COMMANDS:
            self.complete()
        first_offset_before = machine.first_offset
        bytes_before = machine.stored_bytes_ever
        reply, _ = self._apply_command(index, entry.term, command, batch, data)
        self._announce()
        if machine.is_partial and machine.stored_bytes_ever > bytes_before:
            self._estimated_bytes += BATCH_OVERHEAD_BYTES
            if type(data) is not Reference:
                self._estimated_bytes += machine.stored_bytes_ever - bytes_before
            if machine.first_offset > first_offset_before:
                self.complete()  # The estimate cannot follow a trim.
        return reply

    def _remember_append(
        self, index: int, entry: Entry, data: bytes | memoryview | Reference
    ) -> None:
        """Lets `command_data` find the command without reading the engine."""
        if type(data) is bytes and len(data) < REFERENCED_BYTES_MIN:
            self._last_small_append = index, data
        elif entry.data[0] == FOR_INSTANCE:
            self._recent_appends[index] = entry.index
            if len(self._recent_appends) > _RECENT_APPENDS_MAX:
                oldest = next(iter(self._recent_appends))
                del self._recent_appends[oldest]

    def parked_stamp(self) -> Stamp | None:
        """Returns the times that a command would get if the parked instance were loaded now, or
        None if they may need a correction."""
        return self.clock.parked_stamp(self.machine)

    def command_data(
        self, row: RecordRow, snapshot: EngineSnapshot | None = None
    ) -> bytes | memoryview | None:
        last_index, data = self._last_small_append
        if row.entry_index == last_index:
            return data
        index = self._recent_appends.get(row.entry_index)
        if index and (entry := self._log.cached(index)) is not None:
            return memoryview(entry.data)[ADDRESS.size :]
        return self.stored_command(row, snapshot)

    def stored_command(
        self, row: RecordRow, snapshot: EngineSnapshot | None = None
    ) -> bytes | memoryview | None:
        """Reads the stored command, which a sweep may have shrunk. Raises CorruptEntry."""
        try:
            return self.index.command_of(row, snapshot)
        except (CorruptRow, ValueError) as error:
            raise CorruptEntry(f"instance {self.number}: {error}", index=row.entry_index) from error

    def damaged_parts(self, error: StorageError) -> Iterator[CorruptEntry | tuple[bytes, bytes]]:
        """Yields the parts that may have caused a read error, for the caller to repair in turn.
        Each is an entry of the group's log, or a range of page names."""
        prefix = head_name(self.number)
        row = None
        if isinstance(error, CorruptEntry):
            with suppress(CorruptRow):
                row = self._first_row_above(self._reader, error.index - 1)
        if row is None:
            yield prefix + b"r", prefix + b"s"  # all index rows
            return
        kinds = [keys.ENTRY, keys.REFERENCE]
        try:
            if reference := self.index.reference_of(row):
                kinds.remove(keys.REFERENCE)
                yield CorruptEntry(str(error), index=reference.entry_index)
        except CorruptRow, ValueError:
            kinds.reverse()  # The reference itself is damaged, so it goes first.
        for kind in kinds:
            name = prefix + kind + row.base_offset.to_bytes(8)
            yield name, name + b"\0"  # the range of exactly this page

    def disk_bytes(self) -> int:
        """Estimates the space that the instance's pages take once it is saved."""
        if self.machine.is_partial:
            return self._estimated_bytes
        if self._measured_index != self.machine.applied_index:
            with suppress(CorruptRow):
                self._measured_bytes = self._record_bytes()
                self._measured_index = self.machine.applied_index
        return self._measured_bytes + state_bytes(self.saved)

    def _record_bytes(self) -> int:
        """Estimates the space of the batches, except for the data that stays in the group's log."""
        machine = self.machine
        records = machine.count_records(0, machine.next_offset)
        if not records or (first := self.locate_batch(machine.first_offset)) is None:
            return 0
        return batch_page_bytes(machine, self.index, first)

    def set_leader_term(self, term: int) -> None:
        """Starts leading in `term`, or stops if it is 0."""
        if self.leader_term and not term:
            self._attention.forget(self.group_id)
        self.proposed_index = self.machine.applied_index  # A leader has applied earlier terms.
        self.proposed_bytes = self.applied_bytes
        super().set_leader_term(term)
        if not term:
            self.scans.trims = None  # This reference cycle would keep an unloaded store in memory.

    def save_under(
        self, head: InstanceHead, frozen: FrozenPartition, pages: Pages
    ) -> Iterator[Segment]:
        """Yields the pages that store a frozen state, and adds them to the checkpoint's."""
        for name, data in save_segments(self.number, frozen, self.saved, head):
            yield pages.add_frozen(name, data)
        yield pages.add_frozen(head_name(self.number), head.SerializeToString())


def batch_page_bytes(machine: PartitionMachine, index: InstanceIndex, first: BatchLocation) -> int:
    """Estimates the pages of an instance's batches from `first` on."""
    records = machine.count_records(first.base_offset, machine.next_offset)
    # This is an upper bound: each batch has at least one record, and takes one entry.
    batches = min(records, machine.applied_index - first.entry_index + 1)
    size = machine.stored_bytes_ever - first.start_bytes
    copied_bytes = int(size * index.copied_share(first.base_offset))
    return max(0, copied_bytes + batches * BATCH_OVERHEAD_BYTES)


def state_bytes(saved: Mapping[bytes, bytes | None]) -> int:
    """Estimates the space of an instance without its records."""
    sizes = (_SEGMENT_PAGE_BYTES if data is None else len(data) for data in saved.values())
    return sum(sizes) + _PAGES_OVERHEAD_BYTES


def save_segments(
    number: int, frozen: FrozenState, saved: dict[bytes, bytes | None], head: InstanceHead
) -> Iterator[Segment]:
    """Updates `saved` and then `head`, and yields the pages of the large segments.

    None has two meanings: as a changed segment's data it deletes the segment, and in `saved` it
    marks a segment with its own page. Such a segment never returns to the head.
    """
    for name, data in frozen.changed_segments():
        has_page = name in saved and saved[name] is None
        if data is None:
            saved.pop(name, None)
        elif has_page or len(data) > _INLINE_BYTES_MAX or len(saved) > _INLINE_SEGMENTS_MAX:
            saved[name] = None
            has_page = True
        else:
            saved[name] = data
        if has_page:
            yield segment_name(number, name), data
    head.applied_index = frozen.applied_index
    for name, data in saved.items():
        if data is None:
            head.paged_names.append(name)
        else:
            head.names.append(name)
            head.segments.append(data)


def stored_segments(number: int, head: InstanceHead, pages: Pages) -> list[tuple[bytes, bytes]]:
    """Returns the name and data of all saved segments. Raises CorruptRow or UnknownFormat."""
    segments = list(zip(head.names, head.segments, strict=True))
    return segments + [(name, _paged_segment(number, pages.get, name)) for name in head.paged_names]


def saved_machine(number: int, head: InstanceHead, read_page: ReadPage) -> PartialMachine:
    """Returns the state under a head, without loading the instance."""
    read = partial(_paged_segment, number, read_page)
    return PartialMachine(head.applied_index, _saved_segments(head), read)


def _saved_segments(head: InstanceHead) -> dict[bytes, bytes | None]:
    saved: dict[bytes, bytes | None] = dict(zip(head.names, head.segments, strict=True))
    saved.update(dict.fromkeys(head.paged_names))
    return saved


def _stored_segment(
    number: int, saved: Mapping[bytes, bytes | None], pages: Pages, name: bytes
) -> bytes | None:
    return saved.get(name) or pages.get(segment_name(number, name))


def _loaded_segment(number: int, read_page: ReadPage, name: bytes) -> bytes:
    return LEFT_IN_STORE if is_failures_segment(name) else _paged_segment(number, read_page, name)


def _paged_segment(number: int, read_page: ReadPage, name: bytes) -> bytes:
    data = read_page(segment_name(number, name))
    if data is None:
        raise UnknownFormat(f"instance {number} lacks its segment {name!r}")
    return data
