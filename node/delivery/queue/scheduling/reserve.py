"""Holds the records that a leader has leased to a session ahead of its consumer's credit.

A lease takes a Raft round. With a *reserve* of committed leases, the leader *replaces* an
acknowledged record at once: it sends the next one before the acknowledgement is in the log.

leader/reserves.py decides when a reserve is filled, used and given back. A tick is the interval in
which lease_ahead.py measures the rate of acknowledgements. An acknowledgement *lingers* while it
waits to share a log entry with later ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from node.delivery.queue.scheduling.lease_ahead import LeaseAhead, WaitingTime
from node.partition.queues.rows import Lease, within

RESERVE_RECORDS_MAX = 64
# Many workers with small windows share each Raft round, so each of them starts at a low rate.
_ACKS_PER_TICK_MIN = 2
ACK_LINGER_S = 0.03
_UNANSWERED_MAX = 24  # The Python client stops at 32.
# The backoff before a consumer is again assumed to send _UNANSWERED_MAX acknowledgements.
_RETRY_S_MIN = 0.2
_RETRY_S_MAX = 10.0
_INHERITED_TICKS = 40  # A consumer has no credit until all of its partitions have a leader.
_PEAK_KEPT_S = 0.2  # for which an observed depth counts as recent


class AckPipeline:
    """Learns how many unanswered acknowledgements a consumer sends before it waits for an answer.

    This depth is one if the program awaits each result, and otherwise depends on the client
    library. The estimate starts at the maximum, and drops when the consumer falls silent while its
    acknowledgements linger. The maximum is retried with exponential backoff, because each wrong try
    delays the consumer once. Silence proves nothing if the consumer has just shown a greater depth,
    or if its jobs take about that long.
    """

    def __init__(self) -> None:
        self._depth = _UNANSWERED_MAX
        self._acked_at = 0.0
        self._retry_at = 0.0
        self._retry_s = _RETRY_S_MIN
        self._job_s = 0.0  # between the last two acknowledgements, if no answer came between them
        self._peak = 0  # the most acknowledgements that were recently unanswered
        self._peak_until = 0.0

    def note_ack(self, unanswered: int, now: float) -> bool:
        """Notes an acknowledgement, and returns whether another is likely to follow unanswered."""
        self._job_s = now - self._acked_at if unanswered > 1 else 0.0
        self._acked_at = now
        if unanswered >= self._peak or now >= self._peak_until:
            self._peak = unanswered
            self._peak_until = now + _PEAK_KEPT_S
        if now >= self._retry_at or unanswered > self._depth:
            self._depth = _UNANSWERED_MAX
        return unanswered < min(self._depth, _UNANSWERED_MAX)

    def lingered(self, unanswered: int, now: float) -> None:
        """Notes that `unanswered` acknowledgements have lingered for as long as they may."""
        is_silent = now - self._acked_at >= max(ACK_LINGER_S / 2, 2 * self._job_s)
        awaits_answer = is_silent and unanswered >= self._peak
        if awaits_answer:
            self._depth = unanswered
            self._retry_at = now + self._retry_s
            self._retry_s = min(2 * self._retry_s, _RETRY_S_MAX)
        else:
            self._retry_s = _RETRY_S_MIN


class Reserve:
    """Lists committed leases that have not been sent, and have not used the consumer's credit.

    A record is `proposed` until its lease is committed, and then in `leases` until it is sent or
    given back. Bit n of a lease's bits stands for the offset `base_offset + n`.

    Each lease has one record, so the consumer sees only whole leases, which it can settle and
    resume as usual. They are the session's newest: while the reserve `is_in_use`, the session is
    granted no other lease, because a consumer must receive leases in the order of their ids.
    """

    def __init__(self, session: int) -> None:
        self.session = session
        self.ahead = LeaseAhead(_ACKS_PER_TICK_MIN)
        self._waiting_time = WaitingTime()
        self.leases: deque[tuple[int, int]] = deque()  # id, estimated bytes
        self.proposed: dict[int, int] = {}  # estimated bytes by offset
        # Bits by lease: acknowledged records that were replaced before the entry was applied.
        self.replaced: dict[int, int] = {}
        self.is_returning = False  # Its leases are being given back to the queue.
        # Leases that an earlier leader reserved are not given back for this many further ticks.
        self.inherited_ticks = 0
        self.pipeline = AckPipeline()
        self._acks_before = 0  # in the previous tick
        self._size_for_rate = 0  # the size that the measured rate calls for

    @property
    def is_in_use(self) -> bool:
        return bool(self.leases or self.proposed or self.is_returning)

    @property
    def size(self) -> int:
        """How many records it should hold, which is 0 for a slow consumer."""
        minimum = self.ahead.records
        return max(minimum, self._size_for_rate) if minimum else 0

    @property
    def missing(self) -> int:
        return self.size - len(self.leases) - len(self.proposed)

    def tick(self, records_max: int) -> bool:
        """Sizes the reserve for one and a half ticks, and returns whether it must be given back.

        It must last while acknowledgements linger and for the Raft round that refills it, but no
        record may wait for two ticks.
        """
        acks = self.ahead.acks
        self.ahead.tick(records_max)
        expected_acks = 3 * (acks + self._acks_before) // 4  # 1.5 times the mean of two ticks
        self._size_for_rate = min(expected_acks, 3 * self.ahead.records, records_max)
        self._acks_before = acks
        self.inherited_ticks = max(0, self.inherited_ticks - 1) if self.leases else 0
        return self._waiting_time.tick(len(self.leases)) and not self.inherited_ticks

    def commit(self, lease_id: int, offset: int) -> None:
        """Adds the lease of a proposed record."""
        self.leases.append((lease_id, self.proposed.pop(offset)))
        self._waiting_time.count_arrivals(1)

    def forget_proposed(self) -> None:
        self.proposed.clear()

    def inherit(self, lease_id: int, size: int) -> None:
        """Adds a lease that an earlier leader may have reserved, ahead of the others."""
        self.leases.appendleft((lease_id, size))
        self._waiting_time.count_arrivals(1)
        self.inherited_ticks = _INHERITED_TICKS

    def pop(self) -> tuple[int, int]:
        """Removes the oldest lease, and returns its id and its estimated bytes."""
        return self.leases.popleft()

    def begin_return(self, *, refills: bool = False) -> bool:
        """Returns whether an update is now needed to release leases. Unless the reserve `refills`
        after that, the rate has to be measured again."""
        if refills:
            self.ahead.halve()
            self._size_for_rate = 0
        else:
            self.ahead.stop()
        if self.is_returning or not self.is_in_use:
            return False
        self.is_returning = True
        return True

    def end_return(self) -> None:
        self.leases.clear()
        self.is_returning = False

    def replace(self, leases: Mapping[int, Lease], settled: Sequence[int]) -> int:
        """Adds acknowledged records to `replaced`, and returns how many are new there.
        `count_acknowledged` describes `settled`."""
        return count_acknowledged(leases, self.session, settled, self.replaced)

    def uncounted(self, leases: Mapping[int, Lease]) -> int:
        """Returns how many of the session's leased records do not count against its window: the
        reserved and the replaced ones. It first prunes `replaced` of applied acknowledgements."""
        still_leased = {}
        for lease_id, bits in self.replaced.items():
            held = bits & leases[lease_id].bits if lease_id in leases else 0
            if held:
                still_leased[lease_id] = held
        self.replaced = still_leased
        reserved = [lease_id for lease_id, _ in self.leases if lease_id in leases]
        return len(reserved) + sum(map(int.bit_count, self.replaced.values()))


def count_acknowledged(
    leases: Mapping[int, Lease], session: int, settled: Sequence[int], counted: dict[int, int]
) -> int:
    """Returns how many records a `settled` column is certain to take from the session's leases.

    The column has three numbers per acknowledgement: the lease id, the first offset and the count,
    which is 0 for the whole lease. `counted` has the bits that were counted before, by lease, and
    is updated.
    """
    records = 0
    numbers = iter(settled)
    for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
        lease = leases.get(lease_id)
        if lease is None or lease.session != session:
            continue
        bits = within(lease, first, count) if count else lease.bits
        holds_whole_range = count in (0, bits.bit_count())
        if holds_whole_range:
            before = counted.get(lease_id, 0)
            records += (bits & ~before).bit_count()
            counted[lease_id] = before | bits
    return records
