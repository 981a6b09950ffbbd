"""A queue subscription as one would explain it: a table of records, each with its state. What the
machine answers and knows is compared with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from node.partition.cleanup.holes import Hole, Holes
from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DroppedRecords, History
from node.partition.queues.update import (
    EXPIRE_NOW,
    QueueUpdate,
    RecordGroup,
    SettlementOutcome,
    Sorting,
)

_O = SettlementOutcome


@dataclass(frozen=True)
class ModelRecord:
    """`row`: the id of what it is in, 0 = none. `detail`: session and expiry of a lease, due time
    of a retry, number of a dead letter."""

    state: str = "new"
    row: int = 0
    deliveries: int = 0
    failures: int = 0
    priority: int = 0
    expires_at_ms: int = 0
    tenant: int = 0
    detail: tuple[int, ...] = ()
    was_lost: bool = False
    is_suspect: bool = False
    first_delivered_at_ms: int = 0
    delivered_at_ms: int = 0


SETTLED = ModelRecord("settled")
CANCELLED = ModelRecord("cancelled")  # before its turn came: settled when the cursor passes
_AHEAD = ("new", "cancelled")


def batched(numbers: Sequence[int], size: int) -> Iterator[Sequence[int]]:
    """The rows of a flat table."""
    return (numbers[at : at + size] for at in range(0, len(numbers), size))


class QueueModel:
    def __init__(self, position: int, record_count: int) -> None:
        self.records = [SETTLED if n < position else ModelRecord() for n in range(record_count)]
        self.sessions: dict[int, str] = {}
        self.is_version_5 = self.is_version_7 = False
        self.counts_all = False  # in the update under way
        self.wall_time_ms = 0
        self.dropped = DroppedRecords()
        self.expired: set[tuple[int, int]] = set()  # lease and offset
        self.next_session = 1
        self.next_id = 1
        self.next_dead_letter = 1
        self.whole_leases_settled: set[int] = set()
        self.bases: dict[int, int] = {}  # of rows that were leased or wait: the first bit's offset
        self.gone: set[int] = set()  # holes: settled, whatever a seek makes of the others
        self.passed = position  # by a seek: settled, also where a dead letter is on its way

    def append(self, count: int) -> None:
        self.records += [ModelRecord()] * count

    def of_row(self, row: int) -> list[int]:
        return [n for n, record in enumerate(self.records) if row and record.row == row]

    def _sort(self, sorting: Sorting) -> None:
        if sorting.first != self.cursor or sorting.first + sorting.count > len(self.records):
            return
        cancelled = [record == CANCELLED or n in self.gone for n, record in enumerate(self.records)]
        for group in sorting.groups:
            places = [n for n in range(sorting.count) if group.bits >> n & 1]
            is_row = False
            row, like = self.next_id, _waiting(group.joins, group)
            if group.joins and any(self.records[n] == like for n in self.of_row(group.joins)):
                row = group.joins
            for n in (sorting.first + place for place in places):
                self.records[n] = SETTLED
                if not (group.is_unwanted or cancelled[n]):
                    is_row = True
                    self.records[n] = _waiting(row, group)
            if is_row and row == self.next_id:
                self.bases[row] = sorting.first
                self.next_id += 1

    def apply(
        self, update: QueueUpdate, *, log_time_ms: int, wall_time_ms: int
    ) -> list[SettlementOutcome]:
        outcomes = []
        for opening in update.opened:
            if opening.session_id not in self.sessions.values():
                self.sessions[self.next_session] = opening.session_id
                self.next_session += 1
        self.counts_all = self.is_version_7 and update.counts_every_delivery
        self.wall_time_ms = wall_time_ms
        outcomes += self._settle(update)
        outcomes += self._return(update)
        for give_up in update.given_up:
            outcome, taken = self._taken(give_up.lease_id, give_up.first, give_up.count)
            self._give_up(taken)
            outcomes.append(outcome)
        outcomes += self._extend(update, log_time_ms)
        self._end_leases(update, log_time_ms)
        for row in update.dropped:
            waiting = [n for n in self.of_row(row) if self.records[n].state == "waiting"]
            expired = [n for n in waiting if 0 < self.records[n].expires_at_ms <= wall_time_ms]
            self.dropped.ttl += len(expired) * self.is_version_5
            if update.dropped_reason:
                self._give_up(expired, has_failed=False)
            else:
                self.records = [
                    SETTLED if n in expired else record for n, record in enumerate(self.records)
                ]
        for sorting in update.sorted:
            self._sort(sorting)
        for n, record in enumerate(self.records):
            if record.state == "dead" and record.detail[0] < update.dead_lettered_below:
                self.records[n] = SETTLED
        self._lease(update, log_time_ms)
        return outcomes

    def _settle(self, update: QueueUpdate) -> Iterator[SettlementOutcome]:
        for lease, first, count in batched(update.settled, 3):
            outcome, taken = self._taken(lease, first, count)
            late = [
                n
                for n in self.of_row(lease)
                if first <= n < first + count
                and self.records[n].state == "waiting"
                and self.records[n].deliveries
            ]
            is_late = self.is_version_7 and update.settles_waiting and len(late) == count > 0
            for n in late if is_late else taken:
                self.records[n] = SETTLED
            if taken and not self.of_row(lease):
                self.whole_leases_settled.add(lease)
            yield _O.SETTLED if is_late else outcome

    def _return(self, update: QueueUpdate) -> Iterator[SettlementOutcome]:
        for entry, (lease, first, count, failed, due) in enumerate(batched(update.returned, 5)):
            outcome, taken = self._taken(lease, first, count)
            is_undelivered = self.is_version_7 and entry in update.undelivered
            has_failed = bool(failed or self.counts_all) and not is_undelivered
            for n in taken:
                record = self.records[n]
                if has_failed:
                    record = replace(record, was_lost=False, is_suspect=False)
                if is_undelivered:
                    record = replace(record, deliveries=record.deliveries - 1)
                if not record.deliveries:
                    record = replace(record, first_delivered_at_ms=0, delivered_at_ms=0)
                self.records[n] = record
            due_at_ms = 0 if is_undelivered else due
            self._give_back(taken, has_failed, due_at_ms, update.failed_attempts_max)
            yield outcome

    def _extend(self, update: QueueUpdate, log_time_ms: int) -> Iterator[SettlementOutcome]:
        ranges = list(batched(update.extended_ranges, 3)) if self.is_version_5 else []
        for entry, (lease, lease_ms) in enumerate(batched(update.extended, 2)):
            wanted = [first + n for at, first, count in ranges if at == entry for n in range(count)]
            held = [n for n in self._held(lease) if n in wanted or not wanted]
            if held and self.is_version_7:
                since_ms = self.records[held[0]].delivered_at_ms or self.wall_time_ms
                if lease_ms == EXPIRE_NOW:
                    self.expired.update((lease, n) for n in held)
                    self._give_back(held, True, 0, update.failed_attempts_max)
                    yield _O.SETTLED
                    continue
                if 0 < update.lease_total_ms_max < self.wall_time_ms + lease_ms - since_ms:
                    yield _O.LEASE_TOO_LONG
                    continue
            for n in held:
                session = self.records[n].detail[0]
                until = log_time_ms + lease_ms if lease_ms else 0
                self.records[n] = replace(self.records[n], detail=(session, until))
            if held or not wanted:
                yield _O.SETTLED if held else self._ended(lease)
            elif all(map(self._is_settled, wanted)):
                yield _O.ALREADY_SETTLED
            else:
                yield self._missing(lease, wanted)

    def _end_leases(self, update: QueueUpdate, log_time_ms: int) -> None:
        limit = update.failed_attempts_max
        for session, is_lost in batched(update.closed, 2):
            if self.sessions.pop(session, None) is not None:
                held = list(self._leased_by(session))
                is_alone = update.is_only_partition and [r.detail[1] for r in held] == [0]
                for taken in map(self.of_row, sorted({r.row for r in held})):
                    has_failed = bool(is_lost) and self._suspect(taken, limit, is_alone)
                    self._give_back(taken, has_failed or self.counts_all, 0, limit)
        for lease in update.expired:
            taken = [n for n in self._held(lease) if 0 < self.records[n].detail[1] <= log_time_ms]
            self.expired.update((lease, n) for n in taken)
            is_gone = taken and self.records[taken[0]].detail[0] in update.disconnected
            self._give_back(taken, not is_gone or self._suspect(taken, limit, False), 0, limit)

    def _suspect(self, taken: list[int], limit: int, is_alone: bool) -> bool:
        """Marks the records of a lost consumer and returns whether they are charged."""
        if not self.is_version_5 or self.counts_all:
            return True
        before = self.records[taken[0]]
        for n in taken:
            is_suspect = before.was_lost or limit > 0
            self.records[n] = replace(self.records[n], was_lost=True, is_suspect=is_suspect)
        return before.is_suspect or is_alone or not limit

    def _lease(self, update: QueueUpdate, log_time_ms: int) -> None:
        for session, lease_ms, source, first, count in batched(update.granted, 5):
            until = log_time_ms + lease_ms if lease_ms else 0
            self._grant(session, until, source, range(first, first + count))
        for chosen in update.selected:
            until = log_time_ms + chosen.lease_ms if chosen.lease_ms else 0
            base = self.bases.get(chosen.source, 0)
            places = range(chosen.bits.bit_length())
            wanted = [base + place for place in places if chosen.bits >> place & 1]
            if chosen.source:
                self._grant(chosen.session, until, chosen.source, wanted)

    def _grant(self, session: int, until: int, source: int, wanted: Sequence[int]) -> None:
        if source:
            taken = [n for n in self.of_row(source) if n in wanted]
            taken = [n for n in taken if self.records[n].state == "waiting"]
        else:
            is_next = wanted[0] == self.cursor and wanted[-1] < len(self.records)
            is_next = is_next and session in self.sessions
            left = (n for n in wanted if is_next and n not in self.gone)
            taken = [n for n in left if self.records[n] != CANCELLED]
            for n in wanted if is_next else ():
                self.records[n] = SETTLED  # until it is set below
        if session in self.sessions and taken:
            at_ms = self.wall_time_ms if self.is_version_7 else 0
            for n in taken:
                record = self.records[n]
                first_at_ms = record.first_delivered_at_ms if record.deliveries else at_ms
                self.records[n] = replace(
                    record,
                    first_delivered_at_ms=first_at_ms,
                    delivered_at_ms=at_ms,
                    state="leased",
                    row=self.next_id,
                    deliveries=record.deliveries + 1,
                    detail=(session, until),
                )
            self.bases[self.next_id] = taken[0] if source else wanted[0]
            self.next_id += 1

    def _taken(self, lease: int, first: int, count: int) -> tuple[SettlementOutcome, list[int]]:
        held = [n for n in self.of_row(lease) if self.records[n].state == "leased"]
        if not count:
            return (_O.SETTLED, held) if held else (self._ended(lease), [])
        wanted = range(first, first + count)
        taken = [n for n in wanted if n in held]
        others = [n for n in wanted if n not in held]
        if all(map(self._is_settled, others)):
            return (_O.SETTLED if taken else _O.ALREADY_SETTLED), taken
        return self._missing(lease, wanted), []

    def _held(self, lease: int) -> list[int]:
        return [n for n in self.of_row(lease) if self.records[n].state == "leased"]

    def _missing(self, lease: int, wanted: Sequence[int]) -> SettlementOutcome:
        has_expired = any((lease, n) in self.expired for n in wanted)
        return _O.NOT_FOUND if self._held(lease) and not has_expired else self._lost(lease)

    def _is_settled(self, n: int) -> bool:
        if n in self.gone and n >= self.cursor:
            return False  # nobody asked yet
        return n < self.passed or (n < len(self.records) and self.records[n] == SETTLED)

    def _ended(self, lease: int) -> SettlementOutcome:
        if lease in self.whole_leases_settled:
            return _O.ALREADY_SETTLED
        return self._lost(lease)

    def _lost(self, lease: int) -> SettlementOutcome:
        return _O.LEASE_LOST if 0 < lease < self.next_id else _O.NOT_FOUND

    def _leased_by(self, session: int) -> Iterator[ModelRecord]:
        for record in self.records:
            if record.state == "leased" and record.detail[0] == session:
                yield record

    def _give_back(self, taken: list[int], has_failed: bool, due: int, attempts_max: int) -> None:
        if not taken:
            return
        failures = self.records[taken[0]].failures + has_failed
        if has_failed and attempts_max and failures >= attempts_max:
            self.dropped.attempt_limit += len(taken) * self.is_version_5
            self._give_up(taken)
            return
        self.bases[self.next_id] = self.bases[self.records[taken[0]].row]
        for n in taken:
            self.records[n] = replace(
                self.records[n],
                state="waiting",
                row=self.next_id,
                failures=failures,
                detail=(due,),
            )
        self.next_id += 1

    def _give_up(self, taken: list[int], *, has_failed: bool = True) -> None:
        for n in taken:
            record = self.records[n]
            number, self.next_dead_letter = self.next_dead_letter, self.next_dead_letter + 1
            self.records[n] = replace(
                record,
                state="dead",
                row=self.next_id,
                failures=record.failures + has_failed,
                detail=(number,),
            )
        self.next_id += bool(taken)

    @property
    def cursor(self) -> int:
        ahead = (n for n, record in enumerate(self.records) if record.state in _AHEAD)
        return next(ahead, len(self.records))

    def cancel(self, offsets: Sequence[int]) -> bytes:
        outcomes = []
        for n in offsets:
            state = self.records[n].state if n < len(self.records) else "dead"
            if state == "cancelled" or n in self.gone or self._is_settled(n):
                outcomes.append(_O.ALREADY_SETTLED)
            elif state == "dead":
                outcomes.append(_O.NOT_FOUND)
            else:
                outcomes.append(_O.SETTLED)
                self.records[n] = CANCELLED if state == "new" else SETTLED
        return bytes(outcomes)

    def seek(self, position: int) -> int:
        """How many records it passes that were not settled."""
        done = ("settled", "dead", "cancelled")
        passed = sum(record.state not in done for record in self.records[:position])
        is_ahead = position > self.cursor
        self.passed = position
        self.sessions = {}
        for n, record in enumerate(self.records):
            if n in self.gone:
                continue
            if n >= position:
                stays = is_ahead and record == CANCELLED
                self.records[n] = CANCELLED if stays else ModelRecord()
            elif record.state != "dead":
                self.records[n] = SETTLED
        return passed

    def purge(self, position: int) -> int:
        """Returns how many records it drops."""
        live = ("new", "waiting", "leased")
        purged = sum(record.state in live for record in self.records[:position])
        self.passed = max(self.passed, position)
        self.records[:position] = [
            record if record.state == "dead" else SETTLED for record in self.records[:position]
        ]
        return purged

    def trim(self, first_offset: int) -> None:
        for n in range(min(first_offset, len(self.records))):
            self._remove(n)

    def _remove(self, n: int) -> None:
        if self.is_version_5 and self.records[n].state in ("new", "waiting", "leased"):
            self.dropped.retention += 1
        self.records[n] = SETTLED

    def lose(self, hole: Hole) -> None:
        for n in range(hole.first_offset, hole.next_offset):
            self._remove(n)
            self.gone.add(n)


def seen(queue: Queue, record_count: int, holes: Holes) -> list[ModelRecord]:
    """What the machine knows, record by record. Raises AssertionError where it says two things."""
    records: dict[int, ModelRecord] = {}

    def put(base_offset: int, bits: int, record: ModelRecord, numbers: int | None = None) -> None:
        for first, last in inclusive_ranges(base_offset, bits):
            for n in range(first, last + 1):
                assert n not in records, f"{n} is in two rows"
                records[n] = record
                if numbers is not None:
                    records[n] = replace(record, detail=(numbers,))
                    numbers += 1

    for row_id, lease in queue.leases.items():
        assert row_id in queue.leases_of[lease.session]
        deadlines = dict(lease.deadlines) or {lease.expires_at_ms: lease.bits}
        assert lease.expires_at_ms == min(filter(None, deadlines), default=0)
        assert lease.bits == sum(deadlines.values())
        for until, bits in deadlines.items():
            detail = (lease.session, until)
            put(lease.base_offset, bits, _record("leased", row_id, lease.history, detail))
    assert queue.leased_records == len(records)
    for row_id, row in queue.waiting.items():
        put(row.base_offset, row.bits, _record("waiting", row_id, row.history, (row.due_at_ms,)))
    assert queue.leased_records + queue.waiting_records == len(records)
    for row_id, dead in queue.dead_letters.items():
        record = _record("dead", row_id, dead.history, ())
        put(dead.base_offset, dead.bits, record, dead.first_number)
    rows = queue.leased_records + queue.waiting_records + queue.dead_letter_records
    assert rows == len(records)
    for n in range(record_count):
        is_settled = queue.settled.holds_all(n, 1)
        if holes.skip(n) != n:
            assert n not in records, f"{n} is gone"
            records[n] = SETTLED
        if n not in records:
            assert is_settled or n >= queue.cursor, f"{n} is lost"
            records[n] = SETTLED if is_settled else ModelRecord()
    for n in queue.cancelled:
        assert records[n] == ModelRecord(), f"{n} was not cancelled before its turn"
        records[n] = CANCELLED
    return [records[n] for n in range(record_count)]


def _waiting(row: int, group: RecordGroup) -> ModelRecord:
    return ModelRecord(
        "waiting",
        row,
        priority=group.priority,
        expires_at_ms=group.expires_at_ms,
        tenant=group.tenant,
        detail=(group.due_at_ms,),
    )


def _record(state: str, row: int, history: History, detail: tuple[int, ...]) -> ModelRecord:
    return ModelRecord(
        state,
        row,
        history.delivery_count,
        history.failed_attempts,
        history.priority,
        history.expires_at_ms,
        history.tenant,
        detail,
        history.was_lost,
        history.is_suspect,
        history.first_delivered_at_ms,
        history.delivered_at_ms,
    )
