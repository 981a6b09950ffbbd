"""Lets a replica of a shared group catch up by fetching only what it lacks.

The receiver takes a checkpoint, its *base*, and lists how far each instance has got. It keeps its
own batches with the entries that they refer to, so it does not matter which of them the sender has
compacted. The sender supplies the retained entries after the base, and two kinds of page:

- Those of later batches and retained entries. They are written in place as they arrive, like the
  rows of a dedicated partition. They lie beyond the receiver's state, so nothing reads them.
- Those of the checkpoint, except for unchanged instances. An empty page deletes an instance. They
  wait in memory, for the batch that installs the checkpoint and deletes the trimmed records.

A forced recovery of the controller can forget a deletion, so that an instance begins again at
offset 0. The sender therefore adds one row that both sides should have, and the receiver compares.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from cluster.interfaces import (
    CorruptRow,
    Engine,
    EngineReader,
    EngineSnapshot,
    UnusableDifference,
    WriteBatch,
)
from cluster.pages import PAGE
from node.partition.machine import PartitionMachine
from node.store.replica.instance import (
    UNSWEPT,
    batch_page_bytes,
    head_name,
    saved_machine,
    segment_name,
    unswept_name,
)
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.retained_entries import INDEX_MAX, RETAINED, RetainedEntries, retained_name
from node.store.replica.rows import batch_location, trimmed_ranges
from node.store.storage import keys
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.deleting import delete_all
from node.store.storage.log_meta import unseal
from node.store.storage.record_index import OFFSET_MAX
from node.v1.shared_pb2 import HeldInstances, InstanceHead, SharedGroupState

# The last batch blocks the event loop, so a larger change is fetched as a complete copy.
LAST_BATCH_BYTES_MAX = 32 << 20
_PAGE_BYTES = 256  # the fixed cost of a page in that batch
_DELETION_BYTES = 128
_PAGES_PER_STEP = 32
# Rows come first, because a trim finds the other pages of a batch through its row.
_BATCH_KINDS = keys.RECORD, keys.ENTRY, keys.REFERENCE
# These ranges hold all pages except for those of instances and of retained entries.
_GROUP_PAGES = (b"", b"i"), (b"l", keys.PAGE_TREE)

Page = tuple[bytes, bytes]  # PAGE and a name, and the value as it is stored


def stored_heads(
    checkpoints: CheckpointStore, reader: EngineReader
) -> Iterator[tuple[int, InstanceHead | None]]:
    """Yields each instance with pages, and its head unless it is newer than the checkpoint. No
    iterator of the engine stays open between two steps. Raises CorruptRow."""
    number = 0
    while page := next(checkpoints.pages(reader, head_name(number), b"j"), None):
        name = page[0].removeprefix(PAGE)
        number = int.from_bytes(name[1:9])
        has_head = name == head_name(number)
        yield number, InstanceHead.FromString(unseal(page[1])) if has_head else None
        number += 1


def _batch_names(number: int, first: int, end: int) -> Iterator[tuple[bytes, bytes]]:
    """Yields the ranges of names that hold the batches with first <= base offset < end."""
    for kind in _BATCH_KINDS:
        prefix = head_name(number) + kind
        yield prefix + first.to_bytes(8), prefix + end.to_bytes(8)


def _index(checkpoints: CheckpointStore, reader: EngineReader, number: int) -> InstanceIndex:
    prefix = checkpoints.page_key(head_name(number), reader)
    return InstanceIndex(reader, prefix, lambda _index, _snapshot: None)


class SharedDifferences:
    """Implements `Differences` of cluster/interfaces.py.

    `adopt_state` gives the machine the group's fetched state. `base_index` is that of the latest
    complete survey. While the machine is there, any rows beyond it belong to a running catch-up.
    """

    def __init__(
        self,
        engine: Engine,
        checkpoints: CheckpointStore,
        retained: RetainedEntries,
        adopt_state: Callable[[SharedGroupState], None],
    ) -> None:
        self.engine = engine
        self.checkpoints = checkpoints
        self.retained = retained
        self.adopt_state = adopt_state
        self.base_index: int | None = None

    def outgoing(self, snapshot: EngineSnapshot, holdings: bytes, last_index: int) -> _Outgoing:
        return _Outgoing(self.checkpoints, snapshot, HeldInstances.FromString(holdings), last_index)

    def incoming(self, base_index: int) -> _Incoming:
        return _Incoming(self, base_index)


class _Outgoing:
    """Implements `OutgoingDifference` on a snapshot whose checkpoint is at `last_index`."""

    def __init__(
        self,
        checkpoints: CheckpointStore,
        snapshot: EngineSnapshot,
        held: HeldInstances,
        last_index: int,
    ) -> None:
        self.base_index = held.base_index
        self.page_bytes = 0
        self._checkpoints = checkpoints
        self._snapshot = snapshot
        self._last_index = last_index
        # The receiver's instances with their next offsets. `compare` leaves the deleted ones.
        self._unmatched = dict(zip(held.numbers, held.next_offsets, strict=True))
        self._missing_offsets: dict[int, range] = {}  # of each changed instance
        self._common_rows: list[bytes] = []  # page names

    def compare(self) -> Iterator[None]:
        for number, head in stored_heads(self._checkpoints, self._snapshot):
            yield
            if head is None:
                continue
            held_offset = self._unmatched.pop(number, None)
            if held_offset is not None and 0 < head.group_index <= self.base_index:
                continue
            machine = saved_machine(number, head, self._page)
            offsets = range(held_offset or 0, machine.next_offset)
            self._missing_offsets[number] = offsets
            self.page_bytes += head.ByteSize()
            self._inspect_batches(number, machine, offsets)

    def _inspect_batches(self, number: int, machine: PartitionMachine, missing: range) -> None:
        """Chooses the row for the receiver to compare, and adds the size of the missing batches."""
        index = _index(self._checkpoints, self._snapshot, number)
        with suppress(CorruptRow):  # `pages` reports damage in a way that permits a repair.
            row = index.find(machine.live_offset(machine.first_offset))
            if row is not None and row.base_offset < missing.start:
                name = head_name(number) + keys.RECORD + row.base_offset.to_bytes(8)
                self._common_rows.append(name)
                row = index.find(missing.start)
            if row is not None and row.base_offset in missing:
                self.page_bytes += batch_page_bytes(machine, index, batch_location(machine, row))

    def pages(self) -> Iterator[Page]:
        for begin, end in _GROUP_PAGES:
            yield from self._between(begin, end)
        for name in self._common_rows:
            yield from self._between(name, name + b"\0")
        for number in self._unmatched:
            yield PAGE + head_name(number), b""
        for number in self._missing_offsets:
            yield from self._between(head_name(number), head_name(number) + b"\0")
            segments = segment_name(number, b"")
            yield from self._between(segments, keys.prefix_end(segments))
        yield from self._between(*map(retained_name, (self.base_index + 1, self._last_index + 1)))
        for number, offsets in self._missing_offsets.items():
            if offsets:
                for begin, end in _batch_names(number, offsets.start, offsets.stop):
                    yield from self._between(begin, end)

    def _between(self, begin: bytes, end: bytes) -> Iterator[Page]:
        return self._checkpoints.pages(self._snapshot, begin, end)

    def _page(self, name: bytes) -> bytes | None:
        return next((unseal(row) for _, row in self._between(name, name + b"\0")), None)


class _Incoming:
    """Implements `IncomingDifference`."""

    def __init__(self, owner: SharedDifferences, base_index: int) -> None:
        self.base_index = base_index
        self.holdings = b""
        self._owner = owner
        self._engine = owner.engine
        self._checkpoints = owner.checkpoints
        self._next_offsets: dict[int, int] = {}  # of the instances in the base
        self._changed: dict[bytes, bytes | None] = {}  # None deletes a page.
        self._fetched_names: set[bytes] = set()  # whether they have changed or not
        self._numbers: list[int] = []  # of the changed and deleted instances
        self._state = SharedGroupState()
        self._last_batch_bytes = 0

    def survey(self) -> Iterator[None]:
        held = self._next_offsets
        for number, head in stored_heads(self._checkpoints, self._engine):
            if head is not None:
                held[number] = saved_machine(number, head, self._checkpoints.page).next_offset
            self._discard(*_batch_names(number, held.get(number, 0), OFFSET_MAX))
            yield
        self._discard((retained_name(self.base_index + 1), retained_name(INDEX_MAX)))
        self._owner.base_index = self.base_index
        if held:
            listed = HeldInstances(
                base_index=self.base_index, numbers=held, next_offsets=held.values()
            )
            self.holdings = listed.SerializeToString()

    def _discard(self, *ranges: tuple[bytes, bytes]) -> None:
        batch = self._engine.new_batch()
        if self._delete(batch, *ranges):
            self._engine.write(batch)

    def _delete(self, batch: WriteBatch, *ranges: tuple[bytes, bytes]) -> int:
        key = self._checkpoints.page_key
        return sum(delete_all(self._engine, batch, key(begin), key(end)) for begin, end in ranges)

    def stage(self, batch: WriteBatch, fetched: Sequence[Page]) -> None:
        for marked_name, row in fetched:
            name = marked_name.removeprefix(PAGE)
            if name == marked_name:
                self._checkpoints.stage(batch, [(name, row)])
            elif name.startswith(RETAINED):
                self._owner.retained.put(batch, int.from_bytes(name[1:]), row)
            elif keys.record_page_kind(name):
                self._put_batch_page(batch, name, row)
            else:
                self._receive(name, unseal(row) if row else None)

    def _put_batch_page(self, batch: WriteBatch, name: bytes, row: bytes) -> None:
        number = int.from_bytes(name[1:9])
        key = self._checkpoints.page_key(name)
        if int.from_bytes(name[-8:]) >= self._next_offsets.get(number, 0):
            batch.put(key, row)
        elif self._engine.get(key) != row:
            raise UnusableDifference(f"instance {number} has other records here")

    def _receive(self, name: bytes, data: bytes | None) -> None:
        number = int.from_bytes(name[1:9])
        if name == unswept_name(number):
            self._request_sweep(number, int.from_bytes(data or b""))
            return
        if name == head_name(number):
            self._numbers.append(number)
        else:
            self._fetched_names.add(name)
        self._change(name, data)

    def _request_sweep(self, number: int, serial: int) -> None:
        """Keeps the lowest serial, since an instance now has batches that either side has swept."""
        if (known := self._page(unswept_name(number))) is None or serial < int.from_bytes(known):
            self._change(unswept_name(number), serial.to_bytes(8))

    def _page(self, name: bytes) -> bytes | None:
        """Reads a page as the installed checkpoint will have it."""
        return self._changed[name] if name in self._changed else self._checkpoints.page(name)

    def _change(self, name: bytes, data: bytes | None) -> None:
        if self._page(name) != data:
            self._changed[name] = data
            self._count(_PAGE_BYTES + len(data or b""))

    def _count(self, size: int) -> None:
        self._last_batch_bytes += size
        if self._last_batch_bytes > LAST_BATCH_BYTES_MAX:
            raise UnusableDifference("too much has changed for one write")

    def prepare(self, batch: WriteBatch) -> Iterator[None]:
        name = keys.SHARED_STATE_PAGE
        self._state = SharedGroupState.FromString(self._page(name) or b"")
        # This must stay the exact sum over the heads here, of which some are not the sender's.
        own_state = SharedGroupState.FromString(self._checkpoints.page(name) or b"")
        self._state.saved_bytes = own_state.saved_bytes
        for number in self._numbers:
            yield from self._replace_instance(batch, number)
        for begin, end in _GROUP_PAGES:
            yield from self._delete_unfetched(begin, end)
        self._change(name, self._state.SerializeToString())

    def _replace_instance(self, batch: WriteBatch, number: int) -> Iterator[None]:
        """Deletes the segments and the batches that an instance has lost since the base."""
        data = self._page(head_name(number))
        head = InstanceHead.FromString(data or b"")
        old_head = InstanceHead.FromString(self._checkpoints.page(head_name(number)) or b"")
        growth = head.saved_bytes - old_head.saved_bytes
        self._state.saved_bytes = max(0, self._state.saved_bytes + growth)
        for segment in old_head.paged_names:
            if segment_name(number, segment) not in self._fetched_names:
                self._change(segment_name(number, segment), None)
                yield
        machine = None if data is None else saved_machine(number, head, self._page)
        if machine is not None:
            if machine.next_offset < self._next_offsets.get(number, 0):
                raise UnusableDifference(f"instance {number} has more records here")
            old_serial = saved_machine(number, old_head, self._checkpoints.page).compacted.serial
            if machine.compacted.serial > old_serial:
                self._request_sweep(number, old_serial)
        index = _index(self._checkpoints, self._engine, number)
        for first, end in trimmed_ranges(machine):
            if offsets := index.whole_batches(first, end):
                self._delete_batches(batch, number, offsets)
            yield

    def _delete_batches(self, batch: WriteBatch, number: int, offsets: range) -> None:
        """Changes to range deletions once the write is large, since it has no room for every key
        of a backlog that was consumed out of order."""
        key = self._checkpoints.page_key
        for begin, end in _batch_names(number, offsets.start, offsets.stop):
            if self._last_batch_bytes < LAST_BATCH_BYTES_MAX // 8:
                self._count(self._delete(batch, (begin, end)) * _DELETION_BYTES)
            else:
                batch.delete_range(key(begin), key(end))
                self._count(_PAGE_BYTES)

    def _delete_unfetched(self, begin: bytes, end: bytes) -> Iterator[None]:
        while pages := list(islice(self._checkpoints.scan_pages(begin, end), _PAGES_PER_STEP)):
            for name, _ in pages:
                if name not in self._fetched_names and not name.startswith(UNSWEPT):
                    self._change(name, None)
                begin = name + b"\0"
            yield

    def install(self, batch: WriteBatch, restore: Callable[[], None]) -> None:
        self._checkpoints.stage(
            batch, ((PAGE + name, data) for name, data in self._changed.items())
        )
        restore()  # The batch is not written yet, so this reads the former state of the group.
        self._owner.adopt_state(self._state)
