"""Defines the rows and sessions of a queue subscription, and their encoding in checkpoints.

Records with the same history share a row, at one bit each. A lease lies within one stored batch; a
waiting row may span several. Rows are replaced, never modified in place.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import NamedTuple

from node.partition.accounts.account import Cause
from node.partition.offset_bits import bytes_of, lowest, offsets_of, range_bits
from node.partition.queues.update import LEASE_EXPIRED, LetterRoute
from node.partition.state import FORMAT_VERSION, VERSION_BYTE, SegmentReader, UnknownFormat

# These bound the memory that each failed record takes on every replica.
ATTEMPTS_KEPT = 16
REASON_KEPT_MAX = 200
_SHARED_TIME_MS = 60_000  # how far apart the dead letters of one row may have been given up

# Changes are tracked and written by block, since millions of rows may come and go between two
# checkpoints.
ROWS_PER_BLOCK = 256

_PRESENCE = struct.Struct("<QI?")  # session number, consumers, whether they are exclusive


@dataclass(slots=True)
class Session:
    """Represents a consumer, which is lost once it is silent for `timeout_ms`. With a timeout of 0,
    the session lasts as long as it holds records. `consumer_name` is only for display."""

    session_id: str
    timeout_ms: int
    consumer_name: str


class FailedAttempt(NamedTuple):
    """Holds the wall time of a failure and a human-readable reason."""

    at_ms: int
    reason: str


@dataclass(slots=True)
class History:
    """Holds what the records of a row have in common. Rows share it, so it is never modified.

    `failed_at_ms` is the wall time of the first failed attempt, or 0. `attempts` has the last
    ATTEMPTS_KEPT failures. Higher priorities are leased first. The records expire at wall time
    `expires_at_ms`, or never if it is 0. From machine version 27 on, some may expire later, which
    the leader reads from their batches. RecordGroup explains `tenant`.

    `was_lost` marks records that a lost consumer held. `is_suspect` marks those that the leader
    must lease in isolation; see `requeuer.after_loss`.

    `first_delivered_at_ms` and `delivered_at_ms` are the wall times of the first and the latest
    lease. They are 0 for leases before machine version 7.
    """

    delivery_count: int = 0
    failed_attempts: int = 0
    failed_at_ms: int = 0
    priority: int = 0
    expires_at_ms: int = 0
    tenant: int = 0
    attempts: tuple[FailedAttempt, ...] = ()
    was_lost: bool = False
    is_suspect: bool = False
    first_delivered_at_ms: int = 0
    delivered_at_ms: int = 0

    def delivered(self, at_ms: int) -> History:
        """Returns the history after one more lease. An `at_ms` of 0 records no time."""
        # Every lease of a waiting row comes here, and the constructor is faster than replace().
        return History(
            self.delivery_count + 1,
            self.failed_attempts,
            self.failed_at_ms,
            self.priority,
            self.expires_at_ms,
            self.tenant,
            self.attempts,
            self.was_lost,
            self.is_suspect,
            self.first_delivered_at_ms if self.delivery_count else at_ms,
            at_ms,
        )

    def undelivered(self) -> History:
        """Returns the history without its latest lease, which never reached the application."""
        if self.delivery_count > 1:
            return replace(self, delivery_count=self.delivery_count - 1)
        return replace(self, delivery_count=0, first_delivered_at_ms=0, delivered_at_ms=0)

    @property
    def has_just_expired(self) -> bool:
        """Whether the latest lease ended by its deadline, and no consumer was lost."""
        last = self.attempts[-1] if self.attempts and not self.was_lost else None
        return (
            last is not None and last.reason == LEASE_EXPIRED and last.at_ms >= self.delivered_at_ms
        )

    def reclaimed(self) -> History:
        """Returns the history without its latest failed attempt."""
        failures = self.failed_attempts - 1
        failed_at_ms = self.failed_at_ms if failures else 0
        return replace(
            self, failed_attempts=failures, failed_at_ms=failed_at_ms, attempts=self.attempts[:-1]
        )

    def failed(self, at_ms: int, reason: str | None) -> History:
        """Returns the history after one more failure. Without a reason, it keeps no attempts."""
        attempts: tuple[FailedAttempt, ...] = ()
        if reason is not None:
            attempt = FailedAttempt(at_ms, reason[:REASON_KEPT_MAX])
            attempts = (*self.attempts[1 - ATTEMPTS_KEPT :], attempt)
        # Every replica comes here for each requeue, and the constructor is faster than replace().
        return History(
            self.delivery_count,
            self.failed_attempts + 1,
            self.failed_at_ms or at_ms,
            self.priority,
            self.expires_at_ms,
            self.tenant,
            attempts,
            self.was_lost,
            self.is_suspect,
            self.first_delivered_at_ms,
            self.delivered_at_ms,
        )


def histories_of(grant_terms: Sequence[int]) -> dict[int, History]:
    """Returns the histories of a `grant_terms` column, by the first number of each entry."""
    numbers = iter(grant_terms)
    return {
        key: History(priority=priority, expires_at_ms=expires_at_ms)
        for key, priority, expires_at_ms in zip(numbers, numbers, numbers, strict=True)
    }


@dataclass(slots=True)
class _Records:
    """Begins every row. Bit i of `bits` stands for the record at `base_offset` + i."""

    base_offset: int
    bits: int
    history: History


@dataclass(slots=True)
class Lease(_Records):
    """Holds records for a session until log time `expires_at_ms`, or until the session ends if that
    is 0. The history's delivery count includes this lease.

    If the records have different deadlines, `deadlines` lists (log time, bits) in order and
    `expires_at_ms` is the earliest. `expired` has the bits of those that have already expired.
    """

    session: int
    expires_at_ms: int
    expired: int = 0
    deadlines: tuple[tuple[int, int], ...] = ()


@dataclass(slots=True)
class Waiting(_Records):
    """Holds records that may be leased from wall time `due_at_ms` on, or at once if it is 0."""

    due_at_ms: int


@dataclass(slots=True)
class DeadLetters(_Records):
    """Holds records that are in transit to the dead-letter topic, which detects repeats by number.
    The lowest record has `first_number`, and the others follow consecutively. They leave out the
    numbers of the records in `gaps`, which lay between them and have left."""

    first_number: int
    given_up_at_ms: int
    reason: str
    headers: bytes
    cause: Cause = Cause.UNSPECIFIED
    gaps: int = 0

    @property
    def end_number(self) -> int:
        return self.first_number + (self.bits | self.gaps).bit_count()

    def resembles(self, other: DeadLetters) -> bool:
        """Returns whether both were given up in the same way, and at about the same time."""
        is_recent = abs(other.given_up_at_ms - self.given_up_at_ms) <= _SHARED_TIME_MS
        return is_recent and self._circumstances() == other._circumstances()

    def _circumstances(self) -> tuple[object, ...]:
        reasons = [attempt.reason for attempt in self.history.attempts]
        return self.reason, self.headers, self.cause, self.history.failed_attempts, reasons


@dataclass(slots=True)
class Prepared(_Records):
    """Holds records that a transaction has taken from the lease `lease_id`, until it ends.

    A commit settles them. If there is a `letter`, it gives them up with that reason and those
    headers instead. An abort is a failed attempt.
    """

    transaction: int
    lease_id: int
    failed_attempts_max: int
    letter: tuple[str, bytes] | None = None


Row = Lease | Waiting | DeadLetters | Prepared


def with_expiry(row: Waiting, expires_at_ms: int) -> Waiting:
    if expires_at_ms == row.history.expires_at_ms:
        return row
    return replace(row, history=replace(row.history, expires_at_ms=expires_at_ms))


def within(row: Row, first: int, count: int) -> int:
    """Returns the bits of the row's records with first <= offset < first + count."""
    shift = first - row.base_offset
    if not shift and count >= row.bits.bit_length():
        return row.bits
    if shift < 0:
        count = count + shift
        shift = 0
    if count <= 0 or shift >= row.bits.bit_length():
        return 0
    return row.bits & range_bits(shift, min(count, row.bits.bit_length()))


def range_selector(ranges: Sequence[tuple[int, int]]) -> Callable[[Row], int]:
    """Returns a function that finds the records of a row in sorted (first, end) ranges."""
    firsts = [first for first, _ in ranges]
    ends = [end for _, end in ranges]

    def in_ranges(row: Row) -> int:
        bits = 0
        row_end = row.base_offset + row.bits.bit_length()
        for at in range(bisect_right(ends, row.base_offset), bisect_left(firsts, row_end)):
            bits |= within(row, firsts[at], ends[at] - firsts[at])
        return bits

    return in_ranges


def overlap(row: Row, base: int, bits: int) -> int:
    """Returns the bits of the row's records that are also among `bits`, which begin at `base`."""
    shift = base - row.base_offset
    if shift >= row.bits.bit_length():
        return 0
    return row.bits & (bits << shift if shift >= 0 else bits >> -shift)


def among(row: Row, offsets: tuple[int, ...], found: dict[int, None]) -> int:
    """Returns the bits of the row's records among the sorted offsets, and adds them to `found`."""
    end = row.base_offset + row.bits.bit_length()
    bits = 0
    for offset in offsets[bisect_left(offsets, row.base_offset) : bisect_left(offsets, end)]:
        if bit := row.bits & 1 << (offset - row.base_offset):
            bits |= bit
            found[offset] = None
    return bits


def numbered(row: DeadLetters, bounds: Sequence[int]) -> int:
    """Returns the bits of the dead letters whose numbers lie in sorted ranges. `bounds` has the
    first and the end number of each range in turn."""
    bits = 0
    counted = row.bits | row.gaps
    # Ranges start at even indexes, so round down to one.
    begin = bisect_right(bounds, row.first_number) // 2 * 2
    for at in range(begin, bisect_left(bounds, row.end_number), 2):
        skipped = bounds[at] - row.first_number
        earlier = lowest(counted, skipped) if skipped > 0 else 0
        bits |= lowest(counted, bounds[at + 1] - row.first_number) ^ earlier
    return bits & row.bits


def numbered_offsets(row: DeadLetters, first_number: int = 0) -> Iterator[tuple[int, int]]:
    """Yields the number and the offset of each letter from `first_number` on."""
    skipped = max(0, first_number - row.first_number)
    counted = offsets_of(0, row.bits | row.gaps)
    for number, bit in enumerate(counted[skipped:], row.first_number + skipped):
        if not row.gaps >> bit & 1:
            yield number, row.base_offset + bit


def below(row: Row, offset: int) -> int:
    """Returns the bits of the row's records below the offset."""
    count = offset - row.base_offset
    if count >= row.bits.bit_length():
        return row.bits
    return row.bits & range_bits(0, count) if count > 0 else 0


@dataclass(slots=True)
class QueueCounts:
    """Accumulates metrics until `Queues.take_counts` resets them. They are not replicated state, so
    no command may depend on them. node/base/counters.py defines each one."""

    delivered_records: int = 0
    redelivered_records: int = 0
    acknowledged_records: int = 0
    released_records: int = 0
    failed_records: int = 0
    dead_letters: int = 0
    dead_lettered_records: int = 0
    removed_records: int = 0
    expired_leases: int = 0
    lost_sessions: int = 0
    retention_dropped_records: int = 0
    ttl_dropped_records: int = 0
    ttl_discarded_records: int = 0
    attempt_limit_dropped_records: int = 0
    length_limit_dropped_records: int = 0


@dataclass(slots=True)
class DroppedRecords:
    """Counts the unsettled records that the broker removed from one queue, by cause.

    The counts are replicated state from machine version 5 on. They include dead letters.
    """

    retention: int = 0
    ttl: int = 0
    attempt_limit: int = 0


# Kind, id, base offset, bytes of bits, the history; then two numbers by kind.
_HEAD = struct.Struct("<BQQIIIQBQIQQ")
_LENGTHS = struct.Struct("<HI")  # of the reason and the headers of dead letters
_ATTEMPT = struct.Struct("<QH")  # wall time, length of the reason
_SESSION = struct.Struct("<QQHH")  # number, timeout, lengths of the id and the name
_LEASE = 1
_WAITING = 2
_DEAD_LETTERS = 3
_PREPARED = 4  # from version 12 on
_LETTERS_WITH_CAUSE = 5  # from version 23 on
_LETTERS_WITH_GAPS = 6  # from version 25 on; the gaps follow the cause, and are as long as the bits
_ROUTE = struct.Struct("<Q?HH")  # end number, whether it has a key, lengths of exchange and key
_PREPARED_TAIL = struct.Struct("<I?")  # the limit of failed attempts, whether a letter follows
_HAS_ATTEMPTS = 0x80  # a flag in the kind: a count and the attempts follow the bits
_WAS_LOST = 0x40  # This flag and the next two exist from version 5 on.
_IS_SUSPECT = 0x20
_HAS_DEADLINES = 0x10
_HAS_DELIVERY_TIMES = 0x08  # from version 7 on
_KIND_MASK = 0x07
_DELIVERY_TIMES = struct.Struct("<QQ")
_DEADLINE = struct.Struct("<QI")  # log time, bytes of bits


def encode_rows(rows: Sequence[tuple[int, Row]]) -> bytes:
    """Encodes the rows in the order of their ids."""
    parts = [VERSION_BYTE]
    for row_id, row in sorted(rows, key=itemgetter(0)):
        match row:
            case Lease():
                kind = _LEASE
                first = row.session
                second = row.expires_at_ms
            case Waiting():
                kind = _WAITING
                first = row.due_at_ms
                second = 0
            case DeadLetters():
                kind = _LETTERS_WITH_CAUSE if row.cause else _DEAD_LETTERS
                kind = _LETTERS_WITH_GAPS if row.gaps else kind
                first = row.first_number
                second = row.given_up_at_ms
            case Prepared():
                kind = _PREPARED
                first = row.transaction
                second = row.lease_id
        history = row.history
        kind |= _HAS_ATTEMPTS if history.attempts else 0
        kind |= _WAS_LOST if history.was_lost else 0
        kind |= _IS_SUSPECT if history.is_suspect else 0
        kind |= _HAS_DELIVERY_TIMES if history.delivered_at_ms else 0
        deadlines = _encode_deadlines(row) if type(row) is Lease else b""
        kind |= _HAS_DEADLINES if deadlines else 0
        size = (row.bits.bit_length() + 7) // 8
        parts.append(
            _HEAD.pack(
                kind,
                row_id,
                row.base_offset,
                size,
                history.delivery_count,
                history.failed_attempts,
                history.failed_at_ms,
                history.priority,
                history.expires_at_ms,
                history.tenant,
                first,
                second,
            )
        )
        parts.append(row.bits.to_bytes(size, "little"))
        if history.attempts:
            parts += _encode_attempts(history.attempts)
        if history.delivered_at_ms:
            times = history.first_delivered_at_ms, history.delivered_at_ms
            parts.append(_DELIVERY_TIMES.pack(*times))
        parts.append(deadlines)
        if type(row) is DeadLetters:
            parts += _dead_letter_tail(row, size)
        elif type(row) is Prepared:
            parts.append(_PREPARED_TAIL.pack(row.failed_attempts_max, row.letter is not None))
            parts.append(_encode_letter(*row.letter) if row.letter is not None else b"")
    return b"".join(parts)


def _dead_letter_tail(row: DeadLetters, bitmap_bytes: int) -> list[bytes]:
    """Returns the fields that only a row of dead letters has."""
    parts = [_encode_letter(row.reason, row.headers)]
    if row.cause or row.gaps:
        parts.append(bytes((row.cause,)))
    if row.gaps:
        parts.append(row.gaps.to_bytes(bitmap_bytes, "little"))
    return parts


def decode_rows(name: bytes, data: bytes) -> list[tuple[int, Row]]:
    """Reverses `encode_rows`. Raises UnknownFormat."""
    reader = SegmentReader(name, data)
    rows: list[tuple[int, Row]] = []
    for flags, row_id, base_offset, size, *numbers, first, second in reader.rows(_HEAD):
        bits = int.from_bytes(reader.take(size), "little")
        history = History(*numbers)
        history.was_lost = bool(flags & _WAS_LOST)
        history.is_suspect = bool(flags & _IS_SUSPECT)
        kind = flags & _KIND_MASK
        if flags & _HAS_ATTEMPTS:
            history.attempts = _decode_attempts(reader)
        if flags & _HAS_DELIVERY_TIMES:
            history.first_delivered_at_ms, history.delivered_at_ms = reader.numbers(_DELIVERY_TIMES)
        common = base_offset, bits, history
        if kind == _LEASE:
            expired, deadlines = _decode_deadlines(reader) if flags & _HAS_DEADLINES else (0, ())
            rows.append((row_id, Lease(*common, first, second, expired, deadlines)))
        elif kind == _WAITING:
            rows.append((row_id, Waiting(*common, first)))
        elif kind in (_DEAD_LETTERS, _LETTERS_WITH_CAUSE, _LETTERS_WITH_GAPS):
            reason, headers = _decode_letter(reader)
            cause = Cause(reader.take(1)[0] if kind != _DEAD_LETTERS else 0)
            gaps = int.from_bytes(reader.take(size), "little") if kind == _LETTERS_WITH_GAPS else 0
            rows.append((row_id, DeadLetters(*common, first, second, reason, headers, cause, gaps)))
        elif kind == _PREPARED:
            failed_attempts_max, has_letter = reader.numbers(_PREPARED_TAIL)
            letter = _decode_letter(reader) if has_letter else None
            rows.append((row_id, Prepared(*common, first, second, failed_attempts_max, letter)))
        else:
            raise UnknownFormat(f"segment {name!r} has a row of unknown kind {kind}")
    return rows


def _encode_letter(reason: str, headers: bytes) -> bytes:
    text = reason.encode()
    return _LENGTHS.pack(len(text), len(headers)) + text + headers


def _decode_letter(reader: SegmentReader) -> tuple[str, bytes]:
    reason_bytes, header_bytes = reader.numbers(_LENGTHS)
    return reader.text(reason_bytes), reader.take(header_bytes)


def encode_route(route: LetterRoute) -> bytes:
    exchange = route.exchange.encode()
    key = (route.routing_key or "").encode()
    head = _ROUTE.pack(route.end_number, route.routing_key is not None, len(exchange), len(key))
    return VERSION_BYTE + head + exchange + key


def decode_route(name: bytes, data: bytes) -> LetterRoute:
    """Reverses `encode_route`. Raises UnknownFormat."""
    reader = SegmentReader(name, data)
    end_number, has_key, exchange_bytes, key_bytes = reader.numbers(_ROUTE)
    exchange = reader.text(exchange_bytes)
    return LetterRoute(exchange, reader.text(key_bytes) if has_key else None, end_number)


def _encode_deadlines(lease: Lease) -> bytes:
    """Encodes a count, the expired records and each deadline; nothing for a uniform lease."""
    if not (lease.expired or lease.deadlines):
        return b""
    parts = [bytes((len(lease.deadlines),))]
    for at_ms, bits in ((0, lease.expired), *lease.deadlines):
        data = bytes_of(bits)
        parts += (_DEADLINE.pack(at_ms, len(data)), data)
    return b"".join(parts)


def _decode_deadlines(reader: SegmentReader) -> tuple[int, tuple[tuple[int, int], ...]]:
    groups = []
    for _ in range(1 + reader.take(1)[0]):
        at_ms, size = reader.numbers(_DEADLINE)
        groups.append((at_ms, int.from_bytes(reader.take(size), "little")))
    _, expired = groups[0]
    return expired, tuple(groups[1:])


def _encode_attempts(attempts: Sequence[FailedAttempt]) -> Iterator[bytes]:
    yield bytes((len(attempts),))
    for at_ms, text in attempts:
        reason = text.encode()
        yield _ATTEMPT.pack(at_ms, len(reason)) + reason


def _decode_attempts(reader: SegmentReader) -> tuple[FailedAttempt, ...]:
    attempts = []
    for _ in range(reader.take(1)[0]):
        at_ms, size = reader.numbers(_ATTEMPT)
        attempts.append(FailedAttempt(at_ms, reader.text(size)))
    return tuple(attempts)


def encode_sessions(sessions: dict[int, Session]) -> bytes:
    parts = [VERSION_BYTE]
    for number, session in sessions.items():
        session_id = session.session_id.encode()
        consumer_name = session.consumer_name.encode()
        parts.append(_SESSION.pack(number, session.timeout_ms, len(session_id), len(consumer_name)))
        parts += (session_id, consumer_name)
    return b"".join(parts)


def decode_sessions(name: bytes, data: bytes) -> dict[int, Session]:
    """Reverses `encode_sessions`. Raises UnknownFormat."""
    reader = SegmentReader(name, data)
    sessions: dict[int, Session] = {}
    for number, timeout_ms, id_bytes, name_bytes in reader.rows(_SESSION):
        session_id = reader.text(id_bytes)
        consumer_name = reader.text(name_bytes)
        sessions[number] = Session(session_id, timeout_ms, consumer_name)
    return sessions


class SessionPresence(NamedTuple):
    """Describes a session that a protocol adapter shares among any number of its consumers."""

    consumers: int
    is_exclusive: bool


def encode_presence(had_consumer: bool, presence: Mapping[int, SessionPresence]) -> bytes:
    rows = (_PRESENCE.pack(number, *presence[number]) for number in sorted(presence))
    return bytes((FORMAT_VERSION, had_consumer)) + b"".join(rows)


def decode_presence(name: bytes, data: bytes) -> tuple[bool, dict[int, SessionPresence]]:
    """Reverses `encode_presence`. Raises UnknownFormat."""
    reader = SegmentReader(name, data)
    had_consumer = bool(reader.take(1)[0])
    return had_consumer, {
        number: SessionPresence(consumers, bool(is_exclusive))
        for number, consumers, is_exclusive in reader.rows(_PRESENCE)
    }
