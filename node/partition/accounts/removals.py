"""Updates the subscriptions' accounts for commands that remove or skip ranges of records.

A caller creates a `QueueRemoval` or a `Deletion`, makes its change, and calls `count`. The
difference in what each subscription holds is then booked under a cause. A record that disappears at
any other time is counted nowhere, and so shows as unaccounted in the balance.

An account also has a *history* of the removed offsets. Where they cannot be listed exactly, its
`complete_from` is raised above them instead. A stream is *abandoned* once a deletion overtakes it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import NamedTuple

from node.partition.accounts import balance
from node.partition.accounts.account import Account, Cause, Range, with_total
from node.partition.accounts.table import POOL_ID
from node.partition.partition import Partition
from node.partition.positions import Position
from node.partition.queues.queue import Queue

# Further abandoned streams share one account (see AccountTable), and get no events or history.
UNPOOLED_STREAMS_MAX = 200

_NO_END = 1 << 63
_RANGES_MAX = 1_000  # A more scattered removal is counted, but its offsets are not kept.


class QueueRemoval:
    """A snapshot of a queue from before a command, against which the change is counted."""

    __slots__ = ("_machine", "_records", "_settled", "queue")

    def __init__(self, machine: Partition, queue: Queue) -> None:
        self.queue = queue
        self._machine = machine
        self._records = balance.remaining_records(machine, queue)
        self._settled = queue.settled.copy()

    def count(self, cause: Cause, ranges: Iterable[Range] | None = None) -> None:
        """Counts what the queue has lost within sorted ranges, by default the settled ones."""
        if records := self._records - balance.remaining_records(self._machine, self.queue):
            self._count(cause, records, ranges)

    def count_move(self, cause: Cause, skipped_records: int) -> None:
        """Counts a seek, which can skip some records and replay others."""
        if (account := self.queue.account) is None:
            return
        kept = self._records - skipped_records
        account.replayed += max(0, balance.remaining_records(self._machine, self.queue) - kept)
        _forget_from(self._machine, account, self.queue.cursor, len(self.queue.cancelled))
        self._count(cause, skipped_records, None)

    def count_consumed(self) -> None:
        """Counts a move by which a mirror follows the consumers of another broker."""
        if (account := self.queue.account) is not None:
            records = self._records - balance.remaining_records(self._machine, self.queue)
            account.acknowledged += max(0, records)
            account.replayed += max(0, -records)

    def _count(self, cause: Cause, records: int, ranges: Iterable[Range] | None) -> None:
        queue = self.queue
        now_ms = self._machine.wall_time_ms
        if (account := queue.account) is None or records <= 0:
            return
        queue.has_changed = True
        queue.context.count_removed(queue.subscription_id, account, cause, records, now_ms)
        for row in queue.dead_letters.values():  # They keep their own causes.
            self._settled.add(row.base_offset, row.bits)
        candidates = list(islice(queue.settled.ranges() if ranges is None else ranges, _RANGES_MAX))
        already_gone = list(islice(self._settled.ranges(), _RANGES_MAX))
        end = self._machine.stable_offset
        is_too_scattered = _RANGES_MAX in (len(candidates), len(already_gone))
        if is_too_scattered:
            account.history = account.history._replace(complete_from=end)
        else:
            removed = _difference(candidates, already_gone)
            account.history = account.history.added(removed, end, cause, False, now_ms)


class _Backlog(NamedTuple):
    """Counts the records from a stream's position on."""

    waiting: int  # The stream has yet to read these.
    addressed: int  # These follow, and are addressed to single queues.


class Deletion:
    """A snapshot of all subscriptions from before records below `end` leave the partition."""

    def __init__(self, machine: Partition, end: int, queues: Iterable[Queue]) -> None:
        self._machine = machine
        self._queues = [
            QueueRemoval(machine, queue)
            for queue in queues
            if queue.account is not None and queue.settled.floor < end
        ]
        # The ids and accounts of the affected streams, by position. Thousands of abandoned groups
        # share one position, which is then measured only once.
        self._streams: dict[int, list[tuple[str, Account]]] = {}
        if not machine.accounts.is_empty:
            self._find_streams_below(end)
        self._backlogs = {position: self._backlog(position) for position in self._streams}

    def _find_streams_below(self, end: int) -> None:
        """Fills `_streams`, and counts the streams' consumed records while these still exist."""
        machine = self._machine
        for subscription_id, stored in machine.accounts.items():
            if stored.counted_below < end and stored.pooled_at is None:
                position = balance.stable_position(machine, subscription_id)
                account = _count_commits(machine, subscription_id, position)
                if position < end:
                    position = max(position, machine.first_offset)
                    self._streams.setdefault(position, []).append((subscription_id, account))

    def _backlog(self, position: int) -> _Backlog:
        machine = self._machine
        end = self._machine.shared_end
        return _Backlog(
            waiting=machine.count_records(position, end),
            addressed=machine.count_records(max(position, end)),
        )

    def count(self, cause: Cause, ranges: Sequence[Range]) -> None:
        """Books what each subscription has lost. The sorted ranges cover the deleted records."""
        machine = self._machine
        first, _ = ranges[0]
        _, end = ranges[-1]
        if cause not in (Cause.RETENTION, Cause.COMPACTION, Cause.REDRIVE):
            note_deletion(machine, cause, ranges)
        for removal in self._queues:
            removal.count(cause, ranges)
        for position, accounts in self._streams.items():
            before = self._backlogs[position]
            after = self._backlog(position)
            unread = (max(position, first), end)
            is_exact = len(ranges) == 1 and cause is not Cause.COMPACTION
            for subscription_id, account in accounts:
                account.filtered += before.addressed - after.addressed
                if records := before.waiting - after.waiting:
                    self._count_stream(subscription_id, account, cause, records, unread, is_exact)
        if self._streams:
            self._pool_abandoned()

    def _count_stream(
        self,
        subscription_id: str,
        account: Account,
        cause: Cause,
        records: int,
        unread: Range,
        is_exact: bool,
    ) -> None:
        """Books a stream's lost records. With `is_exact`, they are all those of `unread`."""
        _, end = unread
        context = self._machine.queues.context
        now_ms = self._machine.wall_time_ms
        if subscription_id == POOL_ID:
            account.totals = with_total(account.totals, cause, False, records, now_ms)
        else:
            context.count_removed(subscription_id, account, cause, records, now_ms)
        if is_exact and subscription_id != POOL_ID:
            account.history = account.history.added([unread], end, cause, False, now_ms)
        elif account.history.complete_from < end:
            account.history = account.history._replace(complete_from=end)

    def _pool_abandoned(self) -> None:
        """Pools the streams that the deletion has overtaken, beyond UNPOOLED_STREAMS_MAX."""
        abandoned = {
            subscription_id: account
            for position, accounts in self._streams.items()
            if position <= self._machine.first_offset and position < self._machine.stable_offset
            for subscription_id, account in accounts
            if subscription_id != POOL_ID
        }
        if pooled_ids := sorted(abandoned)[UNPOOLED_STREAMS_MAX:]:
            self._machine.accounts.pool(abandoned[pooled_id] for pooled_id in pooled_ids)


def note_deletion(machine: Partition, cause: Cause, ranges: Sequence[Range]) -> None:
    """Remembers why the records of sorted ranges have left the partition."""
    if machine.has_accounts:
        table = machine.accounts
        _, end = ranges[-1]
        table.deletions = table.deletions.added(ranges, end, cause, False, machine.wall_time_ms)


@contextmanager
def removing(
    machine: Partition, queue: Queue, cause: Cause, ranges: Iterable[Range] | None = None
) -> Iterator[None]:
    """Counts the records that the queue loses within the block."""
    removal = QueueRemoval(machine, queue)
    yield
    removal.count(cause, ranges)


def count_consumption(machine: Partition, before: Position | None, after: Position | None) -> None:
    """Adds the records that a consumer's commit has passed to the node's acknowledgements. The
    first commit of a Kafka group does not tell where it began to read."""
    if before is not None and after is not None and before.group_offset >= 0:
        records = machine.count_records(before.position, after.position)
        machine.queues.context.counts.acknowledged_records += records


def count_stream_move(
    machine: Partition, subscription_id: str, before: int, cause: Cause = Cause.UNSPECIFIED
) -> None:
    """Counts a commit, given the `stable_position` before it. Without a cause, the records that it
    has passed were consumed, and are counted later."""
    if (stored := machine.accounts.get(subscription_id)) is None:
        balance.start_stream_account(machine, subscription_id)
        return
    position = balance.stable_position(machine, subscription_id)
    now_ms = machine.wall_time_ms
    if position >= before and not cause:
        if stored.pooled_at is not None:
            machine.accounts.edit(subscription_id)  # This takes the stream out of the pool.
        return
    account = _count_commits(machine, subscription_id, before)
    account.counted_below = position
    if position < before:
        account.replayed += machine.count_records(position, before)
        _forget_from(machine, account, max(position, machine.first_offset))
    elif records := machine.count_records(before, position):
        machine.queues.context.count_removed(subscription_id, account, cause, records, now_ms)
        skipped = [(before, position)]
        account.history = account.history.added(skipped, position, cause, False, now_ms)


def count_skipped(machine: Partition, subscription_id: str, offset: int, cause: Cause) -> None:
    """Counts a stream's cancelled or dead-lettered record, which its position has just passed. One
    that has left the partition was counted then."""
    if machine.accounts.get(subscription_id) is None or machine.live_offset(offset) != offset:
        return
    account = _count_commits(machine, subscription_id, offset)
    if account.counted_below > offset:
        return
    account.counted_below = end = offset + 1
    now_ms = machine.wall_time_ms
    is_letter = cause is not Cause.CANCELLATION
    context = machine.queues.context
    context.count_removed(subscription_id, account, cause, 1, now_ms, is_dead_letter=is_letter)
    account.history = account.history.added([(offset, end)], end, cause, is_letter, now_ms)


def _forget_from(machine: Partition, account: Account, position: int, cancelled: int = 0) -> None:
    """Forgets the removals from a new position on. If some of those records do not return, the
    history is no longer complete."""
    account.history = account.history.without(position, _NO_END)
    if machine.count_records(position) - cancelled < machine.stable_offset - position:
        account.history = account.history._replace(complete_from=machine.stable_offset)


def _count_commits(machine: Partition, subscription_id: str, position: int) -> Account:
    """Counts a stream's records below `position`, and returns its account for modification."""
    account = machine.accounts.edit(subscription_id)
    if account.counted_below < position:
        account.acknowledged += machine.count_records(account.counted_below, position)
        account.counted_below = position
    return account


def _difference(ranges: Iterable[Range], spared: Iterable[Range]) -> Iterator[Range]:
    """Yields the parts of sorted ranges that lie outside other sorted ranges."""
    others = iter(spared)
    spared_first = 0
    spared_end = 0
    for first, end in ranges:
        at = first
        while at < end:
            while spared_end <= at:
                spared_first, spared_end = next(others, (_NO_END, _NO_END))
            if at < spared_first:
                yield at, min(end, spared_first)
            at = spared_end
