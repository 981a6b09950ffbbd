"""Holds the rows of a transaction coordinator, and applies its commands deterministically.

`rows` defines a row and its states. `steps` has the rules for native clients, and `epochs` those
for Kafka's. A hold delays all commits for a limited time, so that a backup sees each transaction
whole or not at all.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from node.partition.buckets import BucketTable
from node.partition.coordinator import epochs, rows, steps
from node.partition.coordinator.rows import UNFINISHED, Circumstances, Refusal
from node.partition.state import VERSION_BYTE, FrozenSegment, UnknownFormat, check_version
from node.v1 import transactions_pb2 as own
from quorumq.v1 import errors_pb2 as errors

BUCKETS = 256
_HEAD = b"coordinator/head"
_ROWS = b"coordinator/rows/"


class _Rows(BucketTable[str, bytes]):
    """Keeps rows serialized, which makes them small and immutable."""

    def __init__(self) -> None:
        super().__init__(_ROWS, BUCKETS, encode=_encode, decode=_decode)

    def get(self, key: str) -> bytes:
        return self._rows(_bucket(key)).get(key, b"")

    def put(self, key: str, data: bytes) -> None:
        self._change(_bucket(key))[key] = data

    def remove(self, key: str) -> None:
        del self._change(_bucket(key))[key]

    def in_bucket(self, bucket: int) -> list[bytes]:
        return list(self._rows(bucket).values())


class CoordinatorTable:
    """The transactions that this partition coordinates. Only internal partitions have any.

    `due_ms` has a log time for each row with an unfinished transaction: the deadline while it is
    open, and 0 once it is decided. `running_ms` has the start of each step that is running.
    """

    def __init__(self) -> None:
        self.due_ms: dict[str, int] = {}
        self.running_ms: dict[str, int] = {}
        self.row_count = 0
        self._rows = _Rows()
        self._own_rows: Counter[str] = Counter()  # by principal
        self._own_unfinished: Counter[str] = Counter()  # by principal
        self._counts: Counter[str] = Counter()  # for metrics; no command depends on them
        self._last_number = 0  # of any transaction
        self._free_ids: list[int] = []  # producer ids that sessions have given back
        self._holds: dict[int, int] = {}  # the log time at which each holder's hold expires
        self._is_head_changed = False

    def row(self, key: str) -> own.CoordinatorRow:
        """Returns a copy, which has no key if there is no such row."""
        return own.CoordinatorRow.FromString(self._rows.get(key))

    def rows_in(self, bucket: int) -> Iterator[own.CoordinatorRow]:
        return map(own.CoordinatorRow.FromString, self._rows.in_bucket(bucket))

    def circumstances(self, principal: str, log_time_ms: int, wall_time_ms: int) -> Circumstances:
        return Circumstances(
            log_time_ms,
            wall_time_ms,
            # A restored or recovered partition may know numbers that this coordinator does not.
            next_number=max(self._last_number + 1, wall_time_ms),
            free_producer_id=self._free_ids[-1] if self._free_ids else 0,
            row_count=self.row_count,
            unfinished_count=len(self.due_ms),
            own_row_count=self._own_rows[principal],
            own_unfinished_count=self._own_unfinished[principal],
            holds_commits=self.holds_commits(log_time_ms),
        )

    def holds_commits(self, log_time_ms: int) -> bool:
        return any(log_time_ms < until_ms for until_ms in self._holds.values())

    def preview(
        self, command: own.CoordinatorCommand, log_time_ms: int, wall_time_ms: int
    ) -> own.CoordinatorReply | None:
        """Returns the reply to a command that would change nothing, and otherwise None."""
        if not command.key:
            return None
        now = self.circumstances(command.principal, log_time_ms, wall_time_ms)
        row, reply = self._evaluate(command, now)
        return reply if row is None else None

    def apply(self, data: bytes, log_time_ms: int, wall_time_ms: int) -> own.CoordinatorReply:
        command = own.CoordinatorCommand.FromString(data)
        now = self.circumstances(command.principal, log_time_ms, wall_time_ms)
        if command.HasField("hold"):
            return self._hold(command.attempt, command.hold.duration_ms, log_time_ms)
        if command.HasField("expire"):
            self._forget_idle(command, now)
            return own.CoordinatorReply()
        row, reply = self._evaluate(command, now)
        if row is not None:
            row.changed_ms = log_time_ms
            self._store(row)
        return reply

    def _forget_idle(self, command: own.CoordinatorCommand, now: Circumstances) -> None:
        """Removes those of the command's rows that are still idle."""
        for key in command.expire.keys:
            row = self.row(key)
            if row.key and rows.is_idle(row, now):
                self._rows.remove(key)
                self._remove_from_indexes(row)

    def take_counts(self) -> Counter[str]:
        """Returns the events since the last call: `begun`, `committed`, and aborts by reason."""
        counts, self._counts = self._counts, Counter()
        return counts

    def lost_majority(self) -> None:
        """Aborts the open transactions, because some of their participants may be forgotten."""
        for key in sorted(self.due_ms):
            row = self.row(key)
            if row.transaction.state == rows.OPEN:
                rows.interrupt(row, errors.REASON_NO_LEADER, "its coordinator was recovered")
                self._store(row)

    def _evaluate(
        self, command: own.CoordinatorCommand, now: Circumstances
    ) -> tuple[own.CoordinatorRow | None, own.CoordinatorReply]:
        """Returns the row if the command has changed it, and the reply."""
        before = self._rows.get(command.key)
        row = own.CoordinatorRow.FromString(before)
        try:
            reply = _dispatch(row, command, now)
        except Refusal as refusal:
            reply = own.CoordinatorReply(error=refusal.error)
        has_changed = row.key and row.SerializeToString() != before
        return (row if has_changed else None), reply

    def _store(self, row: own.CoordinatorRow) -> None:
        old = self.row(row.key)
        new = row.transaction
        if old.key:
            self._remove_from_indexes(old)
        self._count(old.transaction, new)
        if new.number > self._last_number:
            self._last_number = new.number
            self._is_head_changed = True
        if rows.is_session(row.key):
            self._lend_id(old.transaction, new)
        self._rows.put(row.key, row.SerializeToString())
        self._add_to_indexes(row)

    def _count(self, old: own.CoordinatedTransaction, new: own.CoordinatedTransaction) -> None:
        """Counts, for metrics, the transactions that a change of a row has begun or decided."""
        is_new = new.number != old.number
        self._counts["begun"] += 1 if is_new else 0
        if is_new and old.state == rows.OPEN:
            self._counts[_outcome_name(old)] += 1
        was_undecided = is_new or rows.is_undecided(old)
        if was_undecided and new.state and not rows.is_undecided(new):
            self._counts[_outcome_name(new)] += 1

    def _lend_id(self, old: own.CoordinatedTransaction, new: own.CoordinatedTransaction) -> None:
        """Takes a session's producer id from the free ones, or returns it when its transaction
        ends. Reusing them keeps the number of ids that partitions must remember small."""
        is_new = new.number != old.number
        if is_new and self._free_ids and self._free_ids[-1] == new.producer_id:
            self._free_ids.pop()
        has_old_ended = old.state in UNFINISHED and (is_new or new.state not in UNFINISHED)
        if has_old_ended:
            self._free_ids.append(old.producer_id)
        has_new_ended_at_once = is_new and new.state not in UNFINISHED
        if has_new_ended_at_once and new.producer_id:
            self._free_ids.append(new.producer_id)
        self._is_head_changed = True

    def _add_to_indexes(self, row: own.CoordinatorRow) -> None:
        transaction = row.transaction
        self.row_count += 1
        if row.owner:
            self._own_rows[row.owner] += 1
        if transaction.state in UNFINISHED:
            self.due_ms[row.key] = transaction.deadline_ms if transaction.state == rows.OPEN else 0
            if transaction.running_attempt:
                self.running_ms[row.key] = transaction.running_since_ms
            if row.owner:
                self._own_unfinished[row.owner] += 1

    def _remove_from_indexes(self, row: own.CoordinatorRow) -> None:
        tallies = [self._own_rows]
        self.row_count -= 1
        if row.transaction.state in UNFINISHED:
            tallies.append(self._own_unfinished)
            self.due_ms.pop(row.key, None)
            self.running_ms.pop(row.key, None)
        if not row.owner:
            return
        for tally in tallies:
            tally[row.owner] -= 1
            if not tally[row.owner]:
                del tally[row.owner]

    def _hold(self, holder: int, duration_ms: int, log_time_ms: int) -> own.CoordinatorReply:
        """Begins a hold, or ends it if the duration is 0. Ending an expired hold fails, because
        commits may have passed since."""
        self._holds = {one: until for one, until in self._holds.items() if until > log_time_ms}
        self._is_head_changed = True
        if duration_ms:
            self._holds.setdefault(holder, log_time_ms + duration_ms)
        elif self._holds.pop(holder, None) is None:
            text = "the hold on commits has expired"
            error = errors.Error(reason=errors.REASON_OPERATION_CONFLICT, message=text)
            return own.CoordinatorReply(error=error)
        return own.CoordinatorReply()

    # --- StateTable ------------------------------------------------------------------------------

    def freeze(self) -> list[FrozenSegment]:
        frozen = self._rows.freeze()
        if self._is_head_changed:
            head = own.CoordinatorHead(
                last_number=self._last_number, free_producer_ids=self._free_ids, holds=self._holds
            )
            data = VERSION_BYTE + head.SerializeToString(deterministic=True)
            frozen.append((_HEAD, lambda: data))
        self._is_head_changed = False
        return frozen

    def mark_all_changed(self) -> None:
        if not self._rows.is_empty:
            self._rows.mark_all_changed()
        self._is_head_changed |= bool(self._last_number or self._holds)

    def restore(self, name: bytes, data: bytes) -> None:
        check_version(name, data)
        try:
            if name == _HEAD:
                head = own.CoordinatorHead.FromString(data[1:])
                self._last_number = head.last_number
                self._free_ids = list(head.free_producer_ids)
                self._holds = dict(sorted(head.holds.items()))
                return
            self._rows.restore(name, data)
        except DecodeError as error:
            raise UnknownFormat(f"segment {name!r} is damaged: {error}") from error
        for row in self.rows_in(int(name.removeprefix(_ROWS), 16)):
            self._add_to_indexes(row)


def _dispatch(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    is_foreign = command.principal and row.owner not in ("", command.principal)
    if is_foreign and not command.overrides_owner:
        text = "the transactional id belongs to another principal"
        raise Refusal(errors.REASON_PERMISSION_DENIED, text)
    kind = command.WhichOneof("command")
    if kind == "finish":
        rows.finish(row, command.finish)
        return rows.reply(row)
    rows.abort_if_late(row, now)
    if kind == "abort" and command.abort.number:  # the coordinator's number, not a client's
        latest = row.transaction
        is_meant = command.abort.running_attempt in (0, latest.running_attempt)
        if is_meant and latest.number == command.abort.number and latest.state == rows.OPEN:
            rows.interrupt(row, command.abort.cause, command.abort.message)
        return rows.reply(row)
    return _RULES[kind](row, command, now)


_RULES = {
    "open": epochs.open_id,
    "join": epochs.join,
    "decide": epochs.decide,
    "begin_step": steps.begin_step,
    "complete_step": steps.complete_step,
    "abort": steps.abort,
    "await_outcome": steps.await_outcome,
}


def _outcome_name(transaction: own.CoordinatedTransaction) -> str:
    if transaction.state in rows.COMMITS:
        return "committed"
    # A newer node may have logged a cause that this one does not know.
    cause = errors.Reason.DESCRIPTOR.values_by_number.get(transaction.abort_cause)
    return str(cause.name).removeprefix("REASON_") if cause and cause.number else "REQUESTED"


def _bucket(key: str) -> int:
    # The low bits of this checksum have chosen the coordinator.
    return (zlib.crc32(key.encode()) >> 16) % BUCKETS


def _encode(bucket: dict[str, bytes]) -> bytes:
    listed = own.CoordinatorBucket(rows=[bucket[key] for key in sorted(bucket)])
    return VERSION_BYTE + listed.SerializeToString()


def _decode(_name: bytes, data: bytes) -> dict[str, bytes]:
    listed = own.CoordinatorBucket.FromString(data[1:])
    return {own.CoordinatorRow.FromString(row).key: row for row in listed.rows}
