"""Holds the queue subscriptions of a partition, and writes them to checkpoints.

The segments are `queues/<number>/core`, `/dropped`, `/failures/<row id>`, `/presence`, `/resumed`,
`/route`, `/rows/<block>`, `/sessions`, `/settled/<block>`, `/totals`, `/withdrawn/<block>` and
`/group/...`. Only changed ones are written, so a lease that lasts for hours is written once.

`freeze` returns each changed segment with a function that encodes it later, or with None if the
checkpoint must delete it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import astuple
from functools import partial

from cluster import features
from node.partition.accounts.account import read_account
from node.partition.commands import QUEUES_MAX, CommandRefused, QueueOpened, Reason
from node.partition.offset_bits import SettledOffsets, first_bit
from node.partition.queues import resetting
from node.partition.queues.context import QueueContext
from node.partition.queues.letter_series import INITIAL_SERIES, decode_series, encode_series
from node.partition.queues.queue import Queue
from node.partition.queues.rows import (
    ROWS_PER_BLOCK,
    DroppedRecords,
    Lease,
    Prepared,
    QueueCounts,
    Row,
    SessionPresence,
    Waiting,
    decode_presence,
    decode_route,
    decode_rows,
    decode_sessions,
    encode_presence,
    encode_route,
    encode_rows,
    encode_sessions,
)
from node.partition.queues.update import SessionOpening
from node.partition.redis_groups.group import StreamGroup
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader, UnknownFormat

_PREFIX = b"queues/"
# Ack floor, cursor, seeks; next row id, dead letter and session; length of the subscription id;
# number of cancelled records. The id, the cancelled offsets and the recently settled leases follow.
# From features.SCATTERED_REMOVALS on, the cancelled offsets are in `/withdrawn/` instead.
_CORE = struct.Struct("<QQQQQQHI")
_NUMBER = struct.Struct("<Q")
_DROPPED = struct.Struct("<QQQ")  # the fields of DroppedRecords


class Queues:
    """Finds queues by subscription id, and by the number that commands use.

    A queue's number is the index of the entry that opened it, so it is never reused.
    """

    def __init__(self, context: QueueContext) -> None:
        self.context = context
        self.changes = 0  # counts the queues opened and dropped since this replica started
        self._queues: dict[int, Queue] = {}  # by number, which is never 0
        self._numbers: dict[str, int] = {}  # by subscription id
        self._stored_segments: dict[bytes, None] = {}  # the names in the checkpoint
        self._segments_to_delete: dict[bytes, None] = {}  # those of dropped queues

    def __iter__(self) -> Iterator[Queue]:
        return iter(self._queues.values())

    def __len__(self) -> int:
        return len(self._queues)

    @property
    def have_given_up(self) -> bool:
        """Whether a queue has had dead letters, among which retention may remove single records."""
        return any(queue.given_up_records for queue in self)

    def get(self, subscription_id: str) -> Queue | None:
        return self._queues.get(self._numbers.get(subscription_id, 0))

    def numbered(self, number: int) -> Queue | None:
        return self._queues.get(number)

    def open(
        self,
        subscription_id: str,
        position: int,
        exclusive: SessionOpening | None = None,
        *,
        index: int,
        count_max: int = QUEUES_MAX,
    ) -> QueueOpened | CommandRefused:
        """Applies the OpenQueue command at log index `index`. An existing queue stays as it is. A
        new one starts at offset `position`, and with the `exclusive` session if one is given."""
        queue = self.get(subscription_id)
        if queue is None:
            if len(self._queues) >= count_max:
                text = f"the partition has {count_max} queue subscriptions, the most possible"
                return CommandRefused(Reason.QUOTA, text, limit=("queues_per_partition", count_max))
            queue = self._queues[index] = Queue(index, subscription_id, position, self.context)
            if exclusive is not None:
                session = queue.open_session(exclusive)
                queue.sessions.presence[session] = SessionPresence(consumers=1, is_exclusive=True)
            self._numbers[subscription_id] = index
            self.changes += 1
        return QueueOpened(queue.number, queue.settled.floor)

    def drop(self, subscription_id: str) -> bool:
        """Removes a queue. Returns whether it existed."""
        number = self._numbers.pop(subscription_id, None)
        if number is None:
            return False
        del self._queues[number]
        self.changes += 1
        prefix = _PREFIX + b"%016x/" % number
        self._segments_to_delete.update(
            (name, None) for name in self._stored_segments if name.startswith(prefix)
        )
        return True

    def skip_ids(self, count: int) -> None:
        for queue in self:
            resetting.skip_ids(queue, count)

    def take_counts(self) -> dict[str, int]:
        """Returns the positive counts, and resets them. A metric must never fall, so a negative
        count stays until later ones outweigh it."""
        counts = self.context.counts
        taken = dict[str, int]()
        for name in QueueCounts.__slots__:
            if (count := getattr(counts, name)) > 0:
                taken[name] = count
                setattr(counts, name, 0)
        return taken

    def dead_letter_offsets(
        self, machine_version: int, *, with_kept: bool = False
    ) -> SettledOffsets:
        """Returns the offsets of the pending dead letters, whose batches must stay."""
        offsets = SettledOffsets()
        # In older versions a row lies within one batch, so its first record is enough.
        needs_all = machine_version >= features.LETTERS_ACROSS_BATCHES
        for queue in self:
            for row in queue.dead_letters.values():
                offsets.add(row.base_offset, row.bits if needs_all else 1 << first_bit(row.bits))
            for base_offset, bits in queue.kept_letters.offsets() if with_kept else ():
                offsets.add(base_offset, bits)
        return offsets

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        for queue in self:
            queue.has_changed = True
            queue.sessions.has_changed = True
            queue.settled.mark_all_changed()
            queue.cancelled.mark_all_changed()
            queue.kept_letters.failures.mark_all_changed()
            if queue.group is not None:
                queue.group.mark_all_changed()
            for table in queue.tables:
                queue.ids.changed_blocks.update((n // ROWS_PER_BLOCK, None) for n in table)

    def freeze(self) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = [(name, None) for name in self._segments_to_delete]
        self._segments_to_delete = {}
        for queue in self:
            frozen += _freeze(queue, self._stored_segments)
        for name, encode in frozen:
            if encode is None:
                self._stored_segments.pop(name, None)
            else:
                self._stored_segments[name] = None
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        """Loads one segment. They arrive sorted by name, so `core` is a queue's first."""
        self._stored_segments[name] = None
        number_part, _, rest = name.removeprefix(_PREFIX).partition(b"/")
        kind, _, block = rest.partition(b"/")
        number = int(number_part, 16)
        if kind == b"core":
            self._queues[number] = _decode_core(SegmentReader(name, data), number, self.context)
            self._numbers[self._queues[number].subscription_id] = number
        if (queue := self._queues.get(number)) is None:
            raise UnknownFormat(f"segment {name!r} of a queue without core segment")
        if kind == b"rows":
            for row_id, row in decode_rows(name, data):
                _restore_row(queue, row_id, row)
        elif kind == b"sessions":
            for session_number, session in decode_sessions(name, data).items():
                queue.sessions.put(session, session_number)
        elif kind == b"presence":
            queue.sessions.had_consumer, presence = decode_presence(name, data)
            queue.sessions.presence.update(presence)
        elif kind == b"dropped":
            queue.dropped = DroppedRecords(*SegmentReader(name, data).numbers(_DROPPED))
        elif kind == b"failures":
            queue.kept_letters.failures.restore(name, int(block, 16), data)
        elif kind == b"resumed":
            (queue.kept_letters.resumed_records,) = SegmentReader(name, data).numbers(_NUMBER)
        elif kind == b"route":
            queue.dead_letters.route = decode_route(name, data)
        elif kind == b"series":
            queue.dead_letters.series = decode_series(name, data)
        elif kind == b"totals":
            queue.account = read_account(SegmentReader(name, data))
        elif kind == b"settled":
            queue.settled.restore(name, int(block, 16), data)
        elif kind == b"withdrawn":
            queue.cancelled.restore(name, int(block, 16), data)
        elif kind == b"group":
            queue.group = queue.group or StreamGroup(queue.settled)
            queue.group.restore(name, block, data)
        elif kind != b"core":
            raise UnknownFormat(f"unknown segment {name!r}")
        queue.has_changed = False
        queue.sessions.has_changed = False


def _freeze(queue: Queue, stored: dict[bytes, None]) -> list[FrozenSegment]:
    """Returns a queue's changed segments, and clears its change marks. `stored` has the names of
    the segments in the checkpoint."""
    if not queue.has_changed:
        return []
    prefix = _PREFIX + b"%016x/" % queue.number
    sessions = queue.sessions
    has_bitmap = queue.context.machine_version >= features.SCATTERED_REMOVALS
    core = _encode_core(queue, cancelled=() if has_bitmap else tuple(queue.cancelled))
    frozen: list[FrozenSegment] = [(prefix + b"core", lambda: core)]
    if has_bitmap:
        frozen += queue.cancelled.freeze(prefix + b"withdrawn/")
    if queue.dropped != DroppedRecords():
        dropped = VERSION_BYTE + _DROPPED.pack(*astuple(queue.dropped))
        frozen.append((prefix + b"dropped", lambda: dropped))
    if queue.kept_letters.resumed_records:
        resumed = VERSION_BYTE + _NUMBER.pack(queue.kept_letters.resumed_records)
        frozen.append((prefix + b"resumed", lambda: resumed))
    if queue.dead_letters.route is not None:
        frozen.append((prefix + b"route", partial(encode_route, queue.dead_letters.route)))
    if queue.dead_letters.series != INITIAL_SERIES:
        frozen.append((prefix + b"series", partial(encode_series, queue.dead_letters.series)))
    elif prefix + b"series" in stored:
        frozen.append((prefix + b"series", None))
    if queue.account is not None:
        account = queue.account.copy()
        frozen.append((prefix + b"totals", lambda: VERSION_BYTE + account.encode()))
    for block, rows in _changed_rows(queue).items():
        name = prefix + b"rows/%016x" % block
        if rows:
            frozen.append((name, partial(encode_rows, rows)))
        elif name in stored:
            frozen.append((name, None))
    if sessions.has_changed:
        encode = partial(encode_sessions, dict(sessions)) if sessions else None
        frozen.append((prefix + b"sessions", encode))
        if sessions.had_consumer or sessions.presence:
            presence = encode_presence(sessions.had_consumer, sessions.presence)
            frozen.append((prefix + b"presence", lambda: presence))
        elif prefix + b"presence" in stored:
            frozen.append((prefix + b"presence", None))
    kept = queue.kept_letters
    frozen += kept.failures.freeze(prefix + b"failures/", kept, queue.context.segments)
    frozen += queue.settled.freeze(prefix + b"settled/")
    if queue.group is not None:
        frozen += queue.group.freeze(prefix + b"group/")
    queue.ids.changed_blocks = {}
    queue.has_changed = False
    sessions.has_changed = False
    return frozen


def _changed_rows(queue: Queue) -> dict[int, list[tuple[int, Row]]]:
    """Returns the current rows of each changed block."""
    by_block: dict[int, list[tuple[int, Row]]] = {block: [] for block in queue.ids.changed_blocks}
    for table in queue.tables:
        for row_id, row in table.items():
            if (rows := by_block.get(row_id // ROWS_PER_BLOCK)) is not None:
                rows.append((row_id, row))
    return by_block


def _restore_row(queue: Queue, row_id: int, row: Row) -> None:
    if isinstance(row, Lease):
        queue.sessions.track(row.session)
        queue.leases.add(row, row_id)
    elif isinstance(row, Waiting):
        queue.waiting.add(row, row_id)
    elif isinstance(row, Prepared):
        queue.prepared.add(row, row_id)
    elif row.first_number:
        queue.dead_letters.add(row, row_id)
    else:
        queue.kept_letters.add(row, row_id)


def _encode_core(queue: Queue, cancelled: tuple[int, ...]) -> bytes:
    name = queue.subscription_id.encode()
    positions = queue.settled.floor, queue.cursor, queue.seeks
    counters = queue.next_id, queue.next_dead_letter, queue.next_session
    head = _CORE.pack(*positions, *counters, len(name), len(cancelled))
    numbers = (*cancelled, *queue.leases.recently_settled)
    return VERSION_BYTE + head + name + struct.pack(f"<{len(numbers)}Q", *numbers)


def _decode_core(reader: SegmentReader, number: int, context: QueueContext) -> Queue:
    floor, cursor, seeks, *counters, id_bytes, cancelled_count = reader.numbers(_CORE)
    queue = Queue(number, reader.text(id_bytes), floor, context)
    queue.cursor = cursor
    queue.seeks = seeks
    queue.next_id, queue.dead_letters.next_number, queue.sessions.next_number = counters
    numbers = [n for (n,) in reader.rest(_NUMBER)]
    for offset in numbers[:cancelled_count]:
        queue.cancelled.add(offset)
    queue.leases.recently_settled = dict.fromkeys(numbers[cancelled_count:])
    return queue
