"""The queue subscriptions of a partition: by number, as commands name them, and in checkpoints.

Segments: `queues/<number>/core`, `/dropped`, `/presence`, `/rows/<block>`, `/sessions`,
`/settled/<block>`. A checkpoint writes what changed: a record that is held for hours costs nothing
more.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple
from functools import partial
from itertools import chain

from cluster import features
from node.partition.commands import (
    QUEUES_MAX,
    CommandRefused,
    Deliver,
    Delivered,
    QueueOpened,
    Reason,
)
from node.partition.compacted import CompactedOffsets
from node.partition.holes import Hole, Holes
from node.partition.offset_bits import runs
from node.partition.presence import decode_presence, encode_presence
from node.partition.queue import Queue
from node.partition.queue_rows import (
    ROWS_PER_BLOCK,
    DeadLetters,
    DroppedRecords,
    Lease,
    QueueCounts,
    Row,
    Waiting,
    decode_rows,
    decode_sessions,
    encode_rows,
    encode_sessions,
)
from node.partition.queue_turn import SessionOpening
from node.partition.state import (
    FORMAT_VERSION,
    FrozenSegment,
    SegmentReader,
    UnknownFormat,
    check_version,
)

_PREFIX = b"queues/"
# Format; ack floor, cursor, seeks; next id, dead letter and session; length of the subscription's
# id; how many records are cancelled. Then the id, the offsets of these, and the ids of the leases
# settled lately.
_CORE = struct.Struct("<BQQQQQQHI")
_DROPPED = struct.Struct("<QQQ")  # the fields of DroppedRecords


class Queues:
    """A queue's number is the index of the entry that opened it, so none is ever used again."""

    def __init__(self, holes: Holes, compacted: CompactedOffsets) -> None:
        self._holes = holes
        self._compacted = compacted
        self._counts = QueueCounts()
        self.changes = 0  # of which queues there are, since this replica began
        self._queues: dict[int, Queue] = {}
        self._numbers: dict[str, int] = {}
        self._stored: dict[bytes, None] = {}  # segments in the checkpoint, to be deleted some day
        self._dropped: dict[bytes, None] = {}

    def __iter__(self) -> Iterator[Queue]:
        return iter(self._queues.values())

    def __len__(self) -> int:
        return len(self._queues)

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
    ) -> QueueOpened | CommandRefused:
        """By the entry at `index`. A queue that is there stays as it is."""
        queue = self.get(subscription_id)
        if queue is None:
            if len(self._queues) >= QUEUES_MAX:
                return CommandRefused(
                    Reason.QUOTA,
                    f"the partition has {QUEUES_MAX} queue subscriptions, the most possible",
                    limit=("queues_per_partition", QUEUES_MAX),
                )
            queue = Queue(
                index,
                subscription_id,
                position,
                counts=self._counts,
                holes=self._holes,
                compacted=self._compacted,
            )
            if exclusive is not None:
                queue.reserve_for(exclusive)
            self._queues[queue.number] = queue
            self._numbers[subscription_id] = queue.number
            self.changes += 1
        return QueueOpened(queue.number, queue.settled.floor)

    def drop(self, subscription_id: str) -> bool:
        """Whether it was known."""
        number = self._numbers.pop(subscription_id, None)
        if number is None:
            return False
        del self._queues[number]
        self.changes += 1
        prefix = _PREFIX + b"%016x/" % number
        self._dropped.update((name, None) for name in self._stored if name.startswith(prefix))
        return True

    def deliver(
        self,
        command: Deliver,
        *,
        next_offset: int,
        log_time_ms: int,
        wall_time_ms: int,
        machine_version: int,
    ) -> Delivered:
        """A queue that is gone has no outcomes."""
        outcomes = []
        for turn in command.turns:
            queue = self._queues.get(turn.queue)
            outcomes.append(
                queue.apply(
                    turn,
                    next_offset=next_offset,
                    log_time_ms=log_time_ms,
                    wall_time_ms=wall_time_ms,
                    machine_version=machine_version,
                )
                if queue is not None
                else b""
            )
        return Delivered(tuple(outcomes))

    def skip_ids(self, count: int) -> None:
        for queue in self._queues.values():
            queue.skip_ids(count)

    def take_counts(self) -> dict[str, int]:
        """What is not 0 of the counts, which begin anew."""
        counts, taken = self._counts, dict[str, int]()
        for name in QueueCounts.__slots__:
            if count := getattr(counts, name):
                taken[name] = count
                setattr(counts, name, 0)
        return taken

    def dead_letter_offsets(self, machine_version: int) -> list[int]:
        """In order, of all that are on their way. Before version 3 of the first one of each row
        only: all of a row lay in one batch."""
        rows = [row for queue in self._queues.values() for row in queue.dead_letters.values()]
        found = (runs(row.base_offset, row.bits) for row in rows)
        if machine_version < features.LETTERS_ACROSS_BATCHES:
            return sorted(next(row_runs)[0] for row_runs in found)
        return sorted(
            n for first, last in chain.from_iterable(found) for n in range(first, last + 1)
        )

    def trim(self, first_offset: int) -> None:
        for queue in self._queues.values():
            queue.trim(first_offset)

    def cut_out(self, holes: Sequence[Hole]) -> None:
        for queue in self._queues.values():
            queue.cut_out(holes)

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        for queue in self._queues.values():
            queue.has_changed = queue.sessions_changed = True
            queue.settled.mark_all_changed()
            for table in (queue.leases, queue.waiting, queue.dead_letters):
                queue.changed_blocks.update((row_id // ROWS_PER_BLOCK, None) for row_id in table)

    def freeze(self) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = [(name, None) for name in self._dropped]
        self._dropped = {}
        for queue in self._queues.values():
            frozen += _freeze(queue, self._stored)
        for name, make in frozen:
            if make is None:
                self._stored.pop(name, None)
            else:
                self._stored[name] = None
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        """Take in one segment. They come in order of names, so `core` is a queue's first."""
        self._stored[name] = None
        number_part, _, rest = name.removeprefix(_PREFIX).partition(b"/")
        kind, _, block = rest.partition(b"/")
        number = int(number_part, 16)
        if kind == b"core":
            queue = self._queues[number] = _decode_core(
                name,
                number,
                data,
                counts=self._counts,
                holes=self._holes,
                compacted=self._compacted,
            )
            self._numbers[queue.subscription_id] = number
            return
        known = self._queues.get(number)
        if known is None:
            raise UnknownFormat(f"segment {name!r} of a queue without core segment")
        if kind == b"rows":
            for row_id, row in decode_rows(name, data):
                _restore_row(known, row_id, row)
        elif kind == b"sessions":
            for session_number, session in decode_sessions(name, data).items():
                known.sessions[session_number] = session
                known.session_numbers[session.session_id] = session_number
                known.leases_of.setdefault(session_number, {})
                known.held_by.setdefault(session_number, 0)
        elif kind == b"presence":
            known.had_consumer, known.presence = decode_presence(name, data)
        elif kind == b"dropped":
            known.dropped = DroppedRecords(*SegmentReader(name, data).numbers(_DROPPED))
        elif kind == b"settled":
            known.settled.restore(name, int(block, 16), data)
        else:
            raise UnknownFormat(f"unknown segment {name!r}")


def _freeze(queue: Queue, stored: dict[bytes, None]) -> list[FrozenSegment]:
    if not queue.has_changed:
        return []
    prefix = _PREFIX + b"%016x/" % queue.number
    core = _encode_core(queue)
    frozen: list[FrozenSegment] = [(prefix + b"core", lambda: core)]
    if queue.dropped != DroppedRecords():
        dropped = bytes((FORMAT_VERSION,)) + _DROPPED.pack(*astuple(queue.dropped))
        frozen.append((prefix + b"dropped", lambda: dropped))
    for block, rows in _changed_rows(queue).items():
        name = prefix + b"rows/%016x" % block
        if rows:
            frozen.append((name, partial(encode_rows, rows)))
        elif name in stored:
            frozen.append((name, None))
    if queue.sessions_changed:
        sessions = queue.sessions.copy()
        frozen.append(
            (prefix + b"sessions", partial(encode_sessions, sessions) if sessions else None)
        )
        if queue.had_consumer or queue.presence:
            presence = encode_presence(queue.had_consumer, queue.presence)
            frozen.append((prefix + b"presence", lambda: presence))
        elif prefix + b"presence" in stored:
            frozen.append((prefix + b"presence", None))
    frozen += queue.settled.freeze(prefix + b"settled/")
    queue.changed_blocks = {}
    queue.has_changed = queue.sessions_changed = False
    return frozen


def _changed_rows(queue: Queue) -> dict[int, list[tuple[int, Row]]]:
    """By changed block, what is in it now."""
    found: dict[int, list[tuple[int, Row]]] = {block: [] for block in queue.changed_blocks}
    tables: tuple[Mapping[int, Row], ...] = (queue.leases, queue.waiting, queue.dead_letters)
    for table in tables:
        for row_id, row in table.items():
            if (rows := found.get(row_id // ROWS_PER_BLOCK)) is not None:
                rows.append((row_id, row))
    return found


def _restore_row(queue: Queue, row_id: int, row: Row) -> None:
    """Rows come in order of their ids."""
    count = row.bits.bit_count()
    if type(row) is Lease:
        queue.leases[row_id] = row
        queue.leases_of.setdefault(row.session, {})[row_id] = None
        queue.leased_records += count
        queue.held_by[row.session] = queue.held_by.get(row.session, 0) + count
    elif type(row) is DeadLetters:
        queue.dead_letters[row_id] = row
        queue.dead_letter_records += count
    elif type(row) is Waiting:
        queue.waiting[row_id] = row
        queue.waiting_records += count
        queue.delayed_records += count if row.due_at_ms else 0


def _encode_core(queue: Queue) -> bytes:
    name = queue.subscription_id.encode()
    numbers = (*queue.cancelled, *queue.settled_leases)
    return b"".join(
        (
            _CORE.pack(
                FORMAT_VERSION,
                queue.settled.floor,
                queue.cursor,
                queue.seeks,
                queue.next_id,
                queue.next_dead_letter,
                queue.next_session,
                len(name),
                len(queue.cancelled),
            ),
            name,
            struct.pack(f"<{len(numbers)}Q", *numbers),
        )
    )


def _decode_core(
    name: bytes,
    number: int,
    data: bytes,
    *,
    counts: QueueCounts,
    holes: Holes,
    compacted: CompactedOffsets,
) -> Queue:
    check_version(name, data)
    try:
        _, floor, cursor, seeks, next_id, next_dead_letter, next_session, id_bytes, cancelled = (
            _CORE.unpack_from(data)
        )
        numbers_at = _CORE.size + id_bytes
        subscription_id = data[_CORE.size : numbers_at].decode()
        numbers = struct.unpack(f"<{(len(data) - numbers_at) // 8}Q", data[numbers_at:])
    except (struct.error, UnicodeDecodeError) as error:
        raise UnknownFormat(f"segment {name!r} is damaged: {error}") from error
    queue = Queue(number, subscription_id, floor, counts=counts, holes=holes, compacted=compacted)
    queue.cursor, queue.seeks = cursor, seeks
    queue.next_id, queue.next_dead_letter, queue.next_session = (
        next_id,
        next_dead_letter,
        next_session,
    )
    queue.cancelled = dict.fromkeys(numbers[:cancelled])
    queue.settled_leases = dict.fromkeys(numbers[cancelled:])
    queue.has_changed = queue.sessions_changed = False
    return queue
