"""Finds the stored messages that new limits or filters remove from a queue in one partition.

Unless a scan skips them, messages that consumers hold count too, because they can return.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from typing import NamedTuple

from node.base.filters.records import predicate_steps
from node.base.filters.subjects import matches_subject
from node.base.records.batches import records_of
from node.base.records.compression import COMPRESSED
from node.base.records.headers import with_headers
from node.base.records.ingest import FEATURES
from node.base.work.steps import Steps, slices
from node.delivery.dead_letters.conversion import death_reason
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.delivery.queue.scheduling.expiry import declared_expiries_ms
from node.delivery.queue.scheduling.terms import priorities_of
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import bits_at, lowest, offsets_of, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters
from node.store.metadata.topics.subscription_settings import QueueRules, QueueSettings
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_bytes, row_columns, row_features
from node.store.storage.record_index import RecordRow
from node.v1.command_pb2 import Columns
from node.v1.policies_pb2 import ExpectedLetters
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DEATH_REASON_MAXLEN, DeathReason
from quorumq.v1.records_pb2 import Record

TTL = "message_ttl_ms"
DEADLINE = "deadline"  # stands for the expiry of a message, stream or session among the settings
EXPIRIES = TTL, DEADLINE
FILTERS = "subject_filter", "filter", "selector"

_READY = ""  # in place of the setting that removes a message
_OWN_ATTRIBUTES = FEATURES["delay"] | FEATURES["ttl"] | FEATURES["priority"]
_BATCHES_PER_STEP = 256
_RECORDS_PER_STEP = 1_000
_LETTERS_BYTES_MAX = 4 << 20  # This bounds the size of an answer.
_LETTER_OVERHEAD_BYTES = 200


class Messages(NamedTuple):
    """Selects records of one batch. Bit n stands for the record at index n."""

    batch: RecordRow
    bits: int
    priority: int = 0


@dataclass(eq=False)
class BacklogScan:
    """Applies `limits` to a queue that otherwise has `settings`. Reads raise CorruptRow, which
    includes NotCached, or CorruptEntry."""

    local: LocalReplica
    queue: Queue
    settings: QueueSettings
    limits: QueueRules
    counts_deadlines: bool  # Messages whose own expiry has passed count as removed.
    skips_leased: bool = False
    removed: dict[str, list[Messages]] = field(default_factory=lambda: defaultdict(list))
    letters: dict[tuple[bytes, int], ExpectedLetters] = field(default_factory=dict)
    excluded: Counter[str] = field(default_factory=Counter)  # by the filter that excludes them

    def __post_init__(self) -> None:
        self._store = self.local.store
        self._letters_bytes = 0
        leases = self.queue.leases.values() if self.skips_leased else ()
        self._leased = sorted(n for row in leases for n in offsets_of(row.base_offset, row.bits))
        self._now_ms = self._store.stamp().wall_time_ms

    def find_removed(self, end: int) -> Steps[None]:
        """Fills `removed` from the messages below an offset, by the setting that removes them."""
        ready: list[Messages] = []
        for batch in self._batches(self.queue.done_below, end):
            yield
            for setting, messages in (yield from self._classify(batch)):
                (ready if setting == _READY else self.removed[setting]).append(messages)
        ready.sort(key=lambda messages: -messages.priority)  # The head of the queue is first.
        yield from self._evict(ready)

    def find_excluded(self, filters: SubscriptionConfig) -> Steps[None]:
        """Fills `excluded` with the messages that the present filters accept and `filters` do not.

        A queue filters each message once, so those below its cursor stay. So do redriven ones.
        """
        cursor = self.queue.cursor
        for batch in self._batches(cursor, self._store.machine.stable_offset):
            yield
            passed = max(0, cursor - batch.base_offset)
            bits = self._unsettled(batch) >> passed << passed
            if not bits or row_features(batch) & ADDRESSED:
                continue
            for record in (yield from self._read(Messages(batch, bits))):
                name = yield from _excluding_filter(filters, record)
                if name and not (yield from _excluding_filter(self.settings, record)):
                    self.excluded[name] += 1

    def list_removed(self, setting: str) -> Steps[None]:
        """Adds the messages that a setting removes to `letters`."""
        reason = DEATH_REASON_EXPIRED if setting in EXPIRIES else DEATH_REASON_MAXLEN
        for messages in self.removed[setting]:
            yield from self._list(messages, reason)

    def list_waiting(self, rows: Iterable[DeadLetters]) -> Steps[None]:
        """Adds dead letters that have not left their subscription to `letters`."""
        for row in rows:
            reason = death_reason(row, self.settings)
            for batch in self._batches(row.base_offset, row.base_offset + row.bits.bit_length()):
                bits = row.bits << max(0, row.base_offset - batch.base_offset)
                bits >>= max(0, batch.base_offset - row.base_offset)
                bits &= range_bits(0, batch.record_count)
                yield from self._list(Messages(batch, bits), reason, row.headers)

    def _list(self, messages: Messages, reason: DeathReason, headers: bytes = b"") -> Steps[None]:
        """No exchange or filter reads a body, so that is left out."""
        if self._letters_bytes > _LETTERS_BYTES_MAX:
            return
        for record in (yield from self._read(messages)):
            body_bytes = len(record.value)
            record.ClearField("value")
            data = with_headers(record.SerializeToString(), headers).SerializeToString()
            if (letters := self.letters.get((data, reason))) is None:
                letters = self.letters[data, reason] = ExpectedLetters(record=data, reason=reason)
                self._letters_bytes += _LETTER_OVERHEAD_BYTES + len(data)
            letters.count += 1
            letters.body_bytes += body_bytes
            if self._letters_bytes > _LETTERS_BYTES_MAX:
                return
            yield

    def _batches(self, offset: int, end: int) -> Iterator[RecordRow]:
        while offset < end:
            offset = max(offset, self._store.machine.first_offset)
            page = list(islice(self._store.live_rows(offset), _BATCHES_PER_STEP))
            yield from (batch for batch in page if batch.base_offset < end)
            offset = page[-1].next_offset if page else end

    def _unsettled(self, batch: RecordRow) -> int:
        stored = self._store.machine.stored_bits(batch.base_offset, batch.record_count)
        bits = stored and self.queue.settled.unsettled(batch.base_offset, stored)
        if bits and self._leased:
            first = bisect_left(self._leased, batch.base_offset)
            end = bisect_left(self._leased, batch.next_offset)
            indexes = [offset - batch.base_offset for offset in self._leased[first:end]]
            bits &= ~bits_at(indexes, batch.record_count)
        return bits

    def _classify(self, batch: RecordRow) -> Steps[list[tuple[str, Messages]]]:
        """Divides a batch's unsettled messages into expired and ready ones."""
        bits = self._unsettled(batch)
        if not bits:
            return []
        if not row_features(batch) & _OWN_ATTRIBUTES:  # The first record stands for all.
            ((_, setting, _),) = self._states(batch, Columns(), [0])
            return [(setting, Messages(batch, bits))]
        columns = Columns.FromString(row_columns(batch))
        groups = defaultdict(list)
        for indexes in slices(list(offsets_of(0, bits)), _RECORDS_PER_STEP):
            for index, setting, priority in self._states(batch, columns, list(indexes)):
                groups[setting, priority].append(index)
            yield
        return [
            (setting, Messages(batch, bits_at(group, batch.record_count), priority))
            for (setting, priority), group in groups.items()
        ]

    def _states(
        self, batch: RecordRow, columns: Columns, indexes: list[int]
    ) -> Iterator[tuple[int, str, int]]:
        """Yields each due record's index, the setting that expires it if any, and its priority."""
        appended_ms = batch.append_time_ms
        for index, due_ms, own_expiry_ms, expiry_ms, priority in zip(
            indexes,
            wall_times_ms(appended_ms, columns.deliver_at_ms, columns.delay_ms, indexes),
            declared_expiries_ms(appended_ms, columns, indexes, None),
            declared_expiries_ms(appended_ms, columns, indexes, self.limits.ttl_ms_of(appended_ms)),
            priorities_of(columns, indexes, self.settings),
            strict=True,
        ):
            if 0 < own_expiry_ms <= self._now_ms:
                if self.counts_deadlines:
                    yield index, DEADLINE, priority
            elif 0 < expiry_ms <= self._now_ms:
                yield index, TTL, priority
            elif due_ms <= self._now_ms:
                yield index, _READY, priority

    def _evict(self, ready: list[Messages]) -> Steps[None]:
        """Keeps messages from the tail of the queue until a limit is reached."""
        limits = self.limits
        room = inf if limits.length_max is None else limits.length_max
        room_bytes = inf if limits.length_bytes_max is None else limits.length_bytes_max
        needs_sizes = room_bytes < inf and (yield from _bytes_at_most(ready)) > room_bytes
        for messages in reversed(ready):
            yield
            count = messages.bits.bit_count()
            kept = 0 if room_bytes < 0 else int(min(count, room))
            if kept and needs_sizes:
                newest = (yield from self._read(messages))[-kept:]
                for record in reversed(newest):
                    room_bytes -= len(record.value)
                    kept -= room_bytes < 0
            room -= kept
            if kept < count:
                setting = "length_bytes_max" if room_bytes < 0 else "length_max"
                evicted = lowest(messages.bits, count - kept)
                self.removed[setting].append(messages._replace(bits=evicted))

    def _read(self, messages: Messages) -> Steps[list[Record]]:
        encoded = records_of(self._store.batch(messages.batch))
        yield
        records = []
        for index in offsets_of(0, messages.bits):
            if index < len(encoded):  # Otherwise it was consumed and compacted meanwhile.
                records.append(Record.FromString(encoded[index]))
            yield
        return records


def _excluding_filter(filters: SubscriptionConfig | QueueSettings, record: Record) -> Steps[str]:
    """Returns the name of the first filter that rejects a record, or "" if none does."""
    yield
    if filters.subject_filter and not matches_subject(filters.subject_filter, record.subject):
        return "subject_filter"
    if not (yield from predicate_steps(filters.filter, "", record)):
        return "filter"
    if not (yield from predicate_steps("", filters.selector, record)):
        return "selector"
    return ""


def _bytes_at_most(ready: list[Messages]) -> Steps[float]:
    """Returns a bound for the size of the bodies, without reading them."""
    total = 0.0
    for messages in ready:
        total += inf if row_features(messages.batch) & COMPRESSED else row_bytes(messages.batch)
        yield
    return total
