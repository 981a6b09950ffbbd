"""What a consumer says about the records that it holds: gathered, told in ranges, told again until
it is answered.

Nodes know a settlement by its lease and offsets, so what is told twice counts once.

A request is answered when all partitions in it have answered. So one that has no leader, or a slow
one, is told apart from the others, a request at a time.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain, groupby
from typing import NamedTuple

from quorumq.consumed import (
    ACK,
    ACKED,
    ENLISTED,
    HELD,
    LOST,
    NOT_HELD,
    OTHERWISE,
    RELEASE,
    RELEASE_UNSEEN,
    RELEASED,
    SETTLED,
    TOLD,
    UNSEEN,
    Action,
    ConsumedRecord,
    HeldRecords,
    RecordHolder,
    cut_reason,
)
from quorumq.errors import LeaseLost, QuorumqError, from_message
from quorumq.stream_positions import StreamPositions
from quorumq.stream_retries import StreamRetries
from quorumq.v1 import messaging_pb2
from quorumq.v1.messaging_pb2 import ConsumeRequest

# So long settlements wait for company. Where records of one key come in order, or few may be leased
# at a time, the next one waits for them; else it costs nothing but a little more that comes again
# if this process dies.
TOLD_TOGETHER_S, AWAITED_TOLD_TOGETHER_S = 0.05, 0.01
SMALL_WINDOW = 32  # Up to this size, queue settlements are never delayed.
RANGES_MAX = 10_000  # of one request, and those of one more delivery; nodes take 20,000
UNANSWERED_MAX = 32  # requests
SLOW_S = 0.2  # without an answer: some partition of the request holds up the others
DEFERRED_S = 0.25  # A node may delay an answer that nobody waits for by this much.
TOLD_AGAIN_S = 0.5  # what a partition could not do just now

_RUNS = (
    (ACKED, re.compile(rb"\x02+"), ACK),
    (RELEASED, re.compile(rb"\x03+"), RELEASE),
    (UNSEEN, re.compile(rb"\x09+"), RELEASE_UNSEEN),
)
_ONE_ACKED = bytes((ACKED,))
_ENDED = bytes(
    LOST if NOT_HELD < state < SETTLED or state in (ENLISTED, UNSEEN) else state
    for state in range(256)
)
DONE = (
    messaging_pb2.SETTLEMENT_OUTCOME_SETTLED,
    messaging_pb2.SETTLEMENT_OUTCOME_ALREADY_SETTLED,
)


class _Part(NamedTuple):
    """What one range of a request is about. `first` -1: the whole lease."""

    held: HeldRecords
    first: int
    last: int
    action: Action


@dataclass(slots=True)
class _Told:
    """A request without an answer. `partition`: the only one in it, None = any that are not slow.
    `at`: since when the answer is due. `is_slow`: nothing waits for it. `is_repeated`: it was told
    on an earlier stream, too."""

    request: ConsumeRequest
    parts: list[_Part]
    at: float
    partition: int | None
    is_slow: bool
    is_repeated: bool = False


class Settler:
    """Of one consumer. `wake` is called when `next_request` has something. `give` delivers a record
    to the program again, `drop` keeps from it what it has not got yet. `window_records`: how many
    records the consumer may hold; `lease_ms`: how long it may hold them unless it extends their
    lease, 0 = as long as its session. `on_lost` receives the number of records whose lease a node
    reports as ended, and `lease_ms`."""

    holder: RecordHolder  # Its owner sets this, because each needs the other.

    def __init__(
        self,
        wake: Callable[[], None],
        *,
        positions: StreamPositions,
        give: Callable[[ConsumedRecord, bool], None],
        drop: Callable[[HeldRecords], None],
        on_lost: Callable[[int, int], None],
        window_records: int,
        lease_ms: int,
    ) -> None:
        self.held: dict[HeldRecords, None] = {}  # that have records left, in order of arrival
        self.lease_ms = lease_ms
        self.told_together_s = AWAITED_TOLD_TOGETHER_S  # unless it is known that nothing waits
        self.positions = positions
        self._wake = wake
        self.retries = StreamRetries(positions, give=give, rewind=self._rewind, wake=wake)
        self._drop = drop
        self._on_lost = on_lost
        self.window_records = window_records
        self._waiting: deque[HeldRecords] = deque()
        self._waiting_records = 0  # in the deliveries that wait, more or less
        self._is_awaited = False  # the outcome of some
        self._must_flush = False  # A heartbeat has to end the node's deferral of some.
        self._leases: list[tuple[HeldRecords, Action]] = []  # told about as a whole
        self._timer: asyncio.TimerHandle | None = None
        self._look_again: asyncio.TimerHandle | None = None
        self._unanswered: dict[int, _Told] = {}
        self._slow: dict[int, float] = {}  # partitions, and when they can be told again (loop time)
        self._again: deque[int] = deque()  # of them, what a new stream has to be told
        self._last_id = 0
        self._loop = asyncio.get_running_loop()

    @property
    def is_idle(self) -> bool:
        """All that the program said is answered."""
        return self._is_settled and self.positions.is_idle

    @property
    def has_overdue_answers(self) -> bool:
        before = asyncio.get_running_loop().time() - SLOW_S
        return bool(self._slow) or any(told.at <= before for told in self._unanswered.values())

    @property
    def may_close(self) -> bool:
        """The session can be closed: nodes do so behind the commits that were told."""
        return self._is_settled and self.positions.is_told

    @property
    def _is_settled(self) -> bool:
        """Nobody waits for an extension in a slow partition: it is repeated for as long as that
        has no leader."""
        if not self._slow:
            return not (self._waiting or self._leases or self._unanswered)
        told = ((part.held, part.action) for one in self._unanswered.values() for part in one.parts)
        return not self._waiting and all(
            held.partition in self._slow and action.HasField("extend")
            for held, action in chain(self._leases, told)
        )

    def take(self, held: HeldRecords) -> None:
        if held.left:
            self.held[held] = None

    def wait(self, held: HeldRecords) -> None:
        """There is something to be told of it. It waits for more, but not until it is a good part
        of the window: nodes send others for it. To count single records would cost too much."""
        held.is_waiting = True
        self._waiting.append(held)
        self._waiting_records += held.left
        # The broker sends nothing else until a suspect, which is leased alone, is settled.
        is_urgent = held.left == len(self.held) == 1 or self.window_records <= SMALL_WINDOW
        if (is_urgent and held.lease_id) or 8 * self._waiting_records >= self.window_records:
            self._wake()
        elif self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self.told_together_s, self._wake)

    def extend(self, held: HeldRecords, lease_ms: int | None, offset: int) -> None:
        """Sets the deadline of one record. A lease that lasts as long as the session has none."""
        lease_ms = lease_ms or self.lease_ms
        if self.lease_ms and held.lease_id and held.states[offset - held.first_offset] == HELD:
            action = Action(extend=messaging_pb2.Extend(lease_ms=lease_ms))
            action.ranges.add(first=offset, last=offset)
            deadline = asyncio.get_running_loop().time() + lease_ms / 1000
            held.record_extensions[offset] = deadline, action
            self._leases.append((held, action))
            self._wake()

    def renew(self, held: HeldRecords) -> None:
        """Extends a whole delivery by `lease_ms`, and restores later deadlines of its records."""
        if not held.lease_id:
            return
        held.extension = Action(extend=messaging_pb2.Extend(lease_ms=self.lease_ms))
        self._leases.append((held, held.extension))
        now = asyncio.get_running_loop().time()
        extensions, held.record_extensions = held.record_extensions, {}
        # The latest goes last, because an older leader applies each one to the whole delivery.
        for deadline, offset in sorted((at, offset) for offset, (at, _) in extensions.items()):
            if (left_ms := int(1000 * (deadline - now))) > self.lease_ms:
                self.extend(held, left_ms, offset)
        self._wake()

    def refuse(self, held: HeldRecords, error: QuorumqError) -> None:
        """All of a lease whose records can not be read."""
        self._leases.append(
            (held, Action(retry=messaging_pb2.Retry(reason=cut_reason(str(error)))))
        )
        self._wake()

    async def settled(self, held: HeldRecords, offset: int) -> None:
        """Raises LeaseLost."""
        index = offset - held.first_offset
        while held.states[index] not in (SETTLED, LOST):
            self.hurry()
            waiter = held.waiters.get(offset)
            if waiter is None:
                waiter = held.waiters[offset] = asyncio.get_running_loop().create_future()
            await asyncio.wait([waiter])  # others may wait for it too
        if held.states[index] == LOST:
            where = f"partition {held.partition}, offset {offset}"
            lost = LeaseLost(f"{where}: not held any more, somebody else may get the record")
            if offset < held.asked_below:
                lost.outcome_known = False
            raise lost

    def hurry(self) -> None:
        """Somebody waits for an outcome: what is to be told waits for no more company than comes
        until the answer that is under way."""
        self._is_awaited = True
        for told in self._unanswered.values():
            if told.request.settle.may_defer:
                told.request.settle.may_defer = False
                told.at = min(told.at, self._loop.time())
                self._must_flush = True
        if self._must_flush or not self._under_way:
            self._wake()

    @property
    def _under_way(self) -> int:
        return sum([not told.is_slow for told in self._unanswered.values()])

    def lose(self, held: HeldRecords) -> None:
        """Others may get its records: what the program says from here on counts no more. What was
        told before may have arrived."""
        self._drop(held)
        self.ended(held, held.lose())

    def give_again(self, record: ConsumedRecord, action: Action) -> None:
        self.retries.give_again(record, action)

    def _rewind(self, partition: int, first: int) -> None:
        self.holder.rewind(partition, first, 0.0)

    def committed(self, result: messaging_pb2.CommitResult) -> None:
        """An answer to a position."""
        if not self.positions.answered(result.partition):
            return
        if not result.HasField("error"):
            for held, count in self.positions.committed(result.partition, result.position):
                self.ended(held, count)
            if (at := self.positions.of(result.partition)).is_doubted:
                at.is_doubted = False
                if (reached := at.reached()) < at.position:
                    self._rewind(result.partition, reached)
        elif result.error.retriable or not result.error.outcome_known:
            loop = asyncio.get_running_loop()
            loop.call_later(TOLD_AGAIN_S, self._commit_again, result.partition)
        else:
            self.lose_all(self.positions.revoked(result.partition))

    def stored(self, partition: int, position: int) -> None:
        """Applies a position that a transaction has committed. The consumer still sends it on its
        stream, which frees the window there."""
        for held, count in self.positions.committed(partition, position):
            self.ended(held, count)
        self._wake()

    def ask_position(self, partition: int) -> None:
        """Repeats the last commit, whose answer has the position that is stored now."""
        at = self.positions.of(partition)
        at.is_doubted, at.told = True, -1
        self._wake()

    def _commit_again(self, partition: int) -> None:
        self.positions.tell_again(partition)
        self._wake()

    def end(self) -> None:
        """Nothing more is told or answered: what was said of the records may count or not."""
        for held in list(self.held):
            self._drop(held)
            held.asked_below = held.first_offset + len(held.states)
            held.states = held.states.translate(_ENDED)
            self.ended(held, held.left)

    def lose_all(self, lost: Iterable[HeldRecords]) -> None:
        for held in list(lost):
            self.lose(held)

    # ---------------------------------------------------------------------------------- requests

    def begin_stream(self) -> None:
        """What was not answered on the one before is to be told again, in order."""
        self._again = deque(self._unanswered)
        self.positions.begin_stream()

    def next_request(self) -> ConsumeRequest | None:
        """None = nothing to tell, or too much is unanswered."""
        if self._must_flush:
            self._must_flush = False
            return ConsumeRequest(heartbeat=messaging_pb2.Heartbeat())
        return self._next_settle() or self.retries.next_request() or self.positions.next_request()

    def _next_settle(self) -> ConsumeRequest | None:
        if self._again:
            told = self._unanswered[self._again.popleft()]
            told.is_repeated, told.at = True, asyncio.get_running_loop().time()
            told.request.settle.may_defer = False
            return told.request
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not (self._waiting or self._leases):
            return None
        now = self._loop.time()
        self._find_slow(now)
        has_room = len(self._unanswered) < UNANSWERED_MAX or self._under_way < UNANSWERED_MAX
        if has_room and (request := self._gathered(now)):
            return request
        alone = [told.partition for told in self._unanswered.values()]
        for partition, told_from in self._slow.items():
            may_be_told = told_from <= now and partition not in alone
            if may_be_told and (request := self._gathered(now, partition)):
                return request
        if self._waiting or self._leases:
            self._is_awaited = True  # it has waited long enough
            if self._look_again is None:
                self._look_again = self._loop.call_later(SLOW_S, self._looked_again)
        return None

    def _looked_again(self) -> None:
        self._look_again = None
        self._wake()

    def _find_slow(self, now: float) -> None:
        for told in self._unanswered.values():
            if not told.is_slow and told.at + SLOW_S <= now:
                told.is_slow = True
                self._slow |= dict.fromkeys((part.held.partition for part in told.parts), now)

    def _gathered(self, now: float, partition: int | None = None) -> ConsumeRequest | None:
        """What is to be told of this partition; by default of all that are not slow."""
        request = ConsumeRequest()
        settle = request.settle
        settle.settle_id = self._last_id + 1
        settle.may_defer = not (
            self._is_awaited or self._slow or len(self._unanswered) >= UNANSWERED_MAX // 2
        )
        parts: list[_Part] = []

        def is_meant(held: HeldRecords) -> bool:
            known = held.partition
            return known not in self._slow if partition is None else known == partition

        leases, self._leases = self._leases, []
        for held, action in leases:
            if is_meant(held) and len(parts) < RANGES_MAX:
                _add(settle, held, action)
                parts.append(_Part(held, -1, -1, action))
            else:
                self._leases.append((held, action))
        self._waiting_records, self._is_awaited = 0, False
        for _ in range(len(self._waiting)):
            if len(parts) >= RANGES_MAX:
                break
            held = self._waiting.popleft()
            if not is_meant(held):
                self._waiting.append(held)
                continue
            held.is_waiting = False
            if held.waiters:
                settle.may_defer = False
            if held.lease_id:
                _collect(settle, held, parts)
        if not parts:
            return None
        self._last_id += 1
        is_slow = partition is not None
        due_at = now + DEFERRED_S if settle.may_defer else now
        self._unanswered[self._last_id] = _Told(request, parts, due_at, partition, is_slow)
        return request

    def answered(self, settled: messaging_pb2.Settled) -> None:
        told = self._unanswered.pop(settled.settle_id, None)
        if told is None:
            return
        if told.partition is not None:
            self._slow.pop(told.partition, None)  # unless it says that it is
        for part, result in zip(told.parts, settled.results[:], strict=False):
            held, first, last, _ = part
            outcome = result.outcome
            if outcome == messaging_pb2.SETTLEMENT_OUTCOME_UNSPECIFIED:
                self._not_done(part, from_message(result.error))
            elif first >= 0:
                if outcome not in DONE and told.is_repeated:
                    held.asked_below = max(held.asked_below, last + 1)  # the first time it counted
                elif outcome not in DONE and not held.is_transactional:  # An abort ends leases.
                    self._on_lost(last + 1 - first, self.lease_ms)
                held.set_states(first, last, SETTLED if outcome in DONE else LOST)
                self.ended(held, last + 1 - first)
            elif outcome == messaging_pb2.SETTLEMENT_OUTCOME_LEASE_TOO_LONG:
                continue  # the records are still held, until their former deadline
            elif outcome not in DONE and part.action.ranges:
                self._lose_record(held, part.action.ranges[0].first)
            elif outcome not in DONE:
                self._on_lost(held.states.count(HELD), self.lease_ms)
                self.lose(held)
        if (self._waiting or self._leases) and (self._is_awaited or self._timer is None):
            self._wake()

    def _lose_record(self, held: HeldRecords, offset: int) -> None:
        if held.states[offset - held.first_offset] == HELD:
            self._on_lost(1, self.lease_ms)
            held.set_states(offset, offset, LOST)
            self.ended(held, 1)

    def _not_done(self, part: _Part, error: QuorumqError) -> None:
        """Say it again later, or, if it can not be done at all, that processing failed."""
        held, first, last, action = part
        is_final = not error.retriable and error.outcome_known
        if first < 0 and (is_final or not _is_latest_extension(held, action) or not held.left):
            return  # an older extension could shorten what a later one gave
        if is_final:
            if action.HasField("retry"):
                held.set_states(first, last, LOST)
                self.ended(held, last + 1 - first)
                return
            action = Action(retry=messaging_pb2.Retry(reason=cut_reason(str(error))))
        wait_s = TOLD_AGAIN_S if error.retry_after_ms is None else error.retry_after_ms / 1000
        self._slow[held.partition] = asyncio.get_running_loop().time() + wait_s
        if first < 0:
            self._leases.append((held, action))  # the next one is due only when the lease ends
            return
        if not error.outcome_known:
            held.asked_below = max(held.asked_below, last + 1)
        held.set_states(first, last, OTHERWISE)
        held.actions |= dict.fromkeys(range(first, last + 1), action)
        if not held.is_waiting:
            held.is_waiting = True
            self._waiting.append(held)

    def ended(self, held: HeldRecords, count: int) -> None:
        """So many of its records are SETTLED or LOST now."""
        held.left -= count
        if not held.left:
            self.held.pop(held, None)
            held.batch = None  # Otherwise each record that the program keeps would retain it.
        if held.waiters:
            held.tell_waiters()


def _is_latest_extension(held: HeldRecords, action: Action) -> bool:
    if not action.ranges:
        return action is held.extension
    latest = held.record_extensions.get(action.ranges[0].first)
    return latest is not None and action is latest[1]


def _collect(settle: messaging_pb2.Settle, held: HeldRecords, parts: list[_Part]) -> None:
    """Adds the unsent settlements of one delivery to the request and to `parts`."""
    base = held.first_offset
    if held.states == _ONE_ACKED:  # the usual case with a small window
        _tell(settle, held, ACK, [(base, base)], parts)
        return
    for state, pattern, action in _RUNS:
        if state in held.states:
            runs = [
                (run.start() + base, run.end() + base - 1) for run in pattern.finditer(held.states)
            ]
            _tell(settle, held, action, runs, parts)
    if not held.actions:
        return
    # Other threads may add to it meanwhile, see blocking.py.
    actions = {offset: held.actions.pop(offset) for offset in list(held.actions)}
    alike = groupby(
        enumerate(sorted(actions)),
        lambda place: (place[1] - place[0], actions[place[1]].SerializeToString()),
    )
    for _, places in alike:
        offsets = [offset for _, offset in places]
        _tell(settle, held, actions[offsets[0]], [(offsets[0], offsets[-1])], parts)


def _tell(
    settle: messaging_pb2.Settle,
    held: HeldRecords,
    action: Action,
    runs: list[tuple[int, int]],
    parts: list[_Part],
) -> None:
    settlement = _add(settle, held, action)
    for first, last in runs:
        settlement.ranges.add(first=first, last=last)
        held.set_states(first, last, TOLD)
        parts.append(_Part(held, first, last, action))


def _add(
    settle: messaging_pb2.Settle, held: HeldRecords, action: Action
) -> messaging_pb2.Settlement:
    settlement = settle.settlements.add()
    settlement.CopyFrom(action)
    settlement.partition, settlement.lease_id = held.partition, held.lease_id
    return settlement
