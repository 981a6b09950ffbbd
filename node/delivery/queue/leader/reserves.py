"""Leases ahead for fast consumers that have a session of their own and a small window.

An acknowledgement takes the next record from the session's reserve at once. It is still answered
only when it is durable, in an entry that it shares with others and that refills the reserve.

A *reserve* is a list of committed leases that have not been sent (scheduling/reserve.py). Those of
an earlier leader are *inherited*: this leader cannot know whether they were sent.
`settled` and `returned` are flat columns with 3 and 5 numbers per settlement (settle_calls.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from node.base.background.timing import Timer
from node.base.background.weak import weakly
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.leader.held_bytes import HeldBytes
from node.delivery.queue.leader.lifetime import is_only_partition
from node.delivery.queue.leader.settle_calls import add_release
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.lease_ahead import (
    AHEAD_RECORDS_MAX,
    ahead_records_max,
    schedule_tick,
)
from node.delivery.queue.scheduling.reserve import ACK_LINGER_S, RESERVE_RECORDS_MAX, Reserve
from node.partition.offset_bits import first_bit
from node.partition.queues.rows import Lease
from node.v1 import consume_pb2 as pb

WINDOW_RECORDS_MAX = 16  # A larger window hides the Raft round by itself, with fewer leases.


class LeaseReserves(LeaderPart):
    """Keeps the reserves of one queue by session. A reserve can outlive its consumer.

    Only this leader knows that a lease was never sent. A reserve that is not used in time is
    therefore released, which does not count as a delivery. The session gets no new lease until that
    is applied, so later records do not overtake those that return.
    """

    def __init__(self, context: QueueContext) -> None:
        super().__init__(context)
        self._reserves: dict[int, Reserve] = {}
        self._filling: list[Reserve] = []  # those offered to the latest update
        self._releasing: list[Reserve] = []  # those that the latest update releases
        self._inherited_below = self._queue.next_id  # a lease id
        self._held_bytes = HeldBytes(context)
        self._loop = asyncio.get_running_loop()
        self._timer = Timer()
        self._linger_timer = Timer()

    @property
    def exist(self) -> bool:
        return bool(self._reserves)

    @property
    def records(self) -> int:
        """How many leased records have not been sent."""
        reserved = (lease_id for one in self._reserves.values() for lease_id, _ in one.leases)
        return sum(lease_id in self._queue.leases for lease_id in reserved)

    # --- consumers -------------------------------------------------------------------------------

    def acknowledged(self, consumer: AttachedConsumer, settled: Sequence[int]) -> bool:
        """Measures a consumer's rate. Returns whether its reserve has renewed its credit."""
        if (reserve := consumer.reserve) is None:
            if self._scheduler.is_caught_up:
                return False
            if not (consumer.number and self._is_wanted(consumer)):
                return False
            reserve = self._reserve_of(consumer.number)
            consumer.use_reserve(reserve)
        reserve.ahead.count_acks(len(settled) // 3)
        is_prompt = consumer.pace.note_ack(
            self._loop.time(), is_leased_ahead=reserve.ahead.records > 0
        )
        if is_prompt and self._is_wanted(consumer):
            reserve.ahead.start(self._records_max(consumer))
        return self.renew(consumer, settled)

    def renew(self, consumer: AttachedConsumer, settled: Sequence[int]) -> bool:
        """Replaces acknowledged records with reserved ones. Returns False if there are none."""
        reserve = consumer.reserve
        if reserve is None or not self._prepare_next(reserve, consumer):
            return False
        records = reserve.replace(self._queue.leases, settled[:])  # A list is faster.
        for remaining in reversed(range(records)):
            has_room = consumer.replace(*reserve.pop())
            if not (remaining and has_room and self._prepare_next(reserve, consumer)):
                break
        if not reserve.leases:
            consumer.credit_changed(consumer)
        return True

    def linger(self, consumer: AttachedConsumer) -> bool:
        """Lets the acknowledgement that a reserve has just renewed wait for others.

        Returns False instead if the consumer may be waiting for the answer, or will soon lack
        records.
        """
        reserve = consumer.reserve
        assert reserve is not None
        if not reserve.pipeline.note_ack(len(reserve.replaced), self._loop.time()):
            return False
        is_below_quarter = 4 * len(reserve.leases) < reserve.size
        is_running_low = is_below_quarter and not reserve.proposed
        if is_running_low and self._scheduler.supply.records:
            return False
        if self._linger_timer.pending is None:
            self._linger_timer.start(ACK_LINGER_S, self._lingered)
        return True

    def _lingered(self) -> None:
        for reserve in self._reserves.values():
            if reserve.replaced:
                reserve.pipeline.lingered(len(reserve.replaced), self._loop.time())
        self._wake()

    def spend_credit(self, consumer: AttachedConsumer) -> None:
        """Sends the reserved records for which the consumer has unused credit."""
        if (reserve := consumer.reserve) is None:
            return
        while consumer.has_credit and self._prepare_next(reserve, consumer):
            consumer.pay(*reserve.pop())
        consumer.credit_changed(consumer)

    def _prepare_next(self, reserve: Reserve, consumer: AttachedConsumer) -> bool:
        """Skips leases that are gone, and returns whether the next one may be sent now. If that
        one has expired, the reserve is given back."""
        if reserve.is_returning or not consumer.is_active:
            return False
        while reserve.leases:
            lease_id, _ = reserve.leases[0]
            if (lease := self._queue.leases.get(lease_id)) is None:
                reserve.pop()  # It was trimmed, cancelled or purged.
            elif lease.history.expires_at_ms and self._has_expired(lease):
                self.give_back(reserve.session)
                return False
            else:
                return True
        consumer.credit_changed(consumer)
        return False

    def _has_expired(self, lease: Lease) -> bool:
        store = self._store
        return not store.leader_term or lease.history.expires_at_ms <= store.stamp().wall_time_ms

    def _is_wanted(self, consumer: AttachedConsumer) -> bool:
        return consumer.window_share <= WINDOW_RECORDS_MAX and self._is_allowed(consumer)

    def _is_allowed(self, consumer: AttachedConsumer) -> bool:
        """Returns whether the consumer and the queue permit a reserve."""
        if consumer.is_shared or consumer.priority or not consumer.session.session_timeout_ms:
            return False
        session = consumer.session
        settings = self._settings()
        if consumer.selector or self._scheduler.backlog.groups is not None:
            return False  # A reserve is filled with whichever records are next.
        lease_ms = session.lease_ms if session.HasField("lease_ms") else settings.lease_ms
        if lease_ms or settings.ack_timeout_ms:
            return False
        return ahead_records_max(settings) > 0

    def _records_max(self, consumer: AttachedConsumer) -> int:
        """Returns the largest size of a reserve. All reserves share what a length limit allows."""
        allowed = ahead_records_max(self._settings(), consumer.record_bytes)
        if allowed < AHEAD_RECORDS_MAX:
            allowed //= len(self._reserves)
        return min(allowed, RESERVE_RECORDS_MAX)

    def without_reserved(
        self, consumer: AttachedConsumer, number: int, missed: list[int]
    ) -> list[int]:
        """Returns those of the leases that a returning consumer has missed which are sent at once.

        The last ones may be the reserve of an earlier leader. They become the session's reserve
        here, and wait for credit again.
        """
        leases = self._queue.leases
        reserve = self._reserves.get(number)
        last_id = consumer.request.last_lease_id
        if reserve is not None and reserve.is_in_use:
            while reserve.leases and reserve.leases[0][0] <= last_id and not reserve.is_returning:
                reserve.pop()  # An outdated stream of the session had not received it.
            reserved = {lease_id for lease_id, _ in reserve.leases}
            missed = [lease_id for lease_id in missed if lease_id not in reserved]
        elif missed and missed[-1] < self._inherited_below and self._is_allowed(consumer):
            reserve = self._reserve_of(number)
            while missed and _may_be_reserved(leases[missed[-1]]):
                lease_id = missed.pop()
                size = self._held_bytes.of_lease(consumer.limits, leases[lease_id])
                reserve.inherit(lease_id, size)
        return missed

    def attach(self, consumer: AttachedConsumer, number: int) -> None:
        """Gives the consumer the reserve of its session, if that has one."""
        consumer.use_reserve(self._reserves.get(number))

    def withheld_records(self, number: int) -> int:
        """Returns how many of a session's records do not count against its consumer's window."""
        reserve = self._reserves.get(number)
        return reserve.uncounted(self._queue.leases) if reserve else 0

    def _reserve_of(self, number: int) -> Reserve:
        if number not in self._reserves:
            self._reserves[number] = Reserve(number)
            schedule_tick(self._timer, weakly(self._tick))
        return self._reserves[number]

    def _consumer_of(self, reserve: Reserve) -> AttachedConsumer | None:
        session = self._queue.sessions.get(reserve.session)
        consumer = None if session is None else self._consumers.get(session.session_id)
        return consumer if consumer is not None and consumer.reserve is reserve else None

    # --- giving back -----------------------------------------------------------------------------

    def give_back(self, session: int, *, refills: bool = False) -> None:
        """Makes the next update release the session's reserve, if it has one."""
        reserve = self._reserves.get(session)
        if reserve is not None and reserve.begin_return(refills=refills):
            self._wake()

    def detach(self, consumer: AttachedConsumer) -> None:
        """Keeps inherited leases for the session's next stream, which may have received them."""
        if consumer.reserve is not None and not consumer.has_inherited_leases:
            self.give_back(consumer.number)
        consumer.use_reserve(None)

    def give_back_all(self) -> None:
        for session in self._reserves:
            self.give_back(session)

    def make_way_for(self, returned: Sequence[int]) -> None:
        """Gives back the reserves that would overtake the released records of this column."""
        lease_ids = returned[::5]
        failure_flags = returned[3::5]
        for lease_id, has_failed in zip(lease_ids, failure_flags, strict=True):
            lease = None if has_failed else self._queue.leases.get(lease_id)
            if lease is not None:
                self.give_back(lease.session, refills=True)

    def _tick(self) -> None:
        """Resizes each reserve, gives back the unused ones, and forgets the empty ones."""
        for number, reserve in list(self._reserves.items()):
            consumer = self._consumer_of(reserve)
            had_acks = reserve.ahead.acks > 0
            records_max = 0
            if consumer is not None and self._is_wanted(consumer):
                records_max = self._records_max(consumer)
            if reserve.tick(records_max):
                self.give_back(number)
            if not (had_acks or reserve.is_in_use or reserve.uncounted(self._queue.leases)):
                del self._reserves[number]
                if consumer is not None:
                    consumer.use_reserve(None)
        if self._reserves:
            schedule_tick(self._timer, weakly(self._tick))

    # --- updates ---------------------------------------------------------------------------------

    def begin_update(self, closing: Iterable[int]) -> pb.SettleRequest | None:
        """Returns the releases for this update, which also ends the `closing` sessions."""
        self._linger_timer.cancel()
        if not self._reserves:
            return None
        if self._is_contested():
            self.give_back_all()
        elif self._consumers.active_session_id:
            self._give_back_standbys()
        for session in closing:
            self.give_back(session)
        self._releasing = [one for one in self._reserves.values() if one.is_returning]
        request = pb.SettleRequest()
        for reserve in self._releasing:
            for lease_id, _ in reserve.leases:
                if (lease := self._queue.leases.get(lease_id)) is not None:
                    offset = lease.base_offset + first_bit(lease.bits)
                    add_release(request, lease_id, offset, 1, is_undelivered=True)
        return request if request.returned else None

    def _is_contested(self) -> bool:
        """Returns whether other records or other consumers must be served first.

        No supply report shows reserved records, so other partitions would overtake urgent ones.
        """
        return bool(
            self._isolation.is_active
            or (self._scheduler.supply.priority and not is_only_partition(self._store))
            or self._consumers.selector.priority_min
        )

    def _give_back_standbys(self) -> None:
        for number, reserve in self._reserves.items():
            consumer = self._consumer_of(reserve)
            if consumer is not None and not consumer.is_active:
                self.give_back(number)

    def to_fill(self) -> list[tuple[Reserve, AttachedConsumer]]:
        """Returns the reserves to which this update may add leases, with their consumers."""
        wanting = []
        for reserve in self._reserves.values():
            if reserve.missing <= 0 or reserve.is_returning:
                continue
            consumer = self._consumer_of(reserve)
            if consumer is not None and consumer.is_active and not consumer.is_congested:
                wanting.append((reserve, consumer))
        self._filling = [reserve for reserve, _ in wanting]
        return wanting

    def collect(self, row_ids: Sequence[int]) -> Sequence[int]:
        """Takes the reserved leases from the new rows, and returns the others."""
        if not self._filling:
            return row_ids
        others = []
        leases = self._queue.leases
        reserves = self._reserves
        for row_id in row_ids:
            lease = leases.get(row_id)
            reserve = None if lease is None else reserves.get(lease.session)
            if lease and reserve and lease.bits == 1 and lease.base_offset in reserve.proposed:
                reserve.commit(row_id, lease.base_offset)
            else:
                others.append(row_id)
        return others

    def update_ended(self, *, is_applied: bool) -> None:
        """Completes an update. The leases of an applied one must have been collected."""
        filled = self._filling
        released = self._releasing if is_applied else []
        self._filling = []
        self._releasing = []
        for reserve in filled:
            reserve.forget_proposed()
        for reserve in released:
            reserve.end_return()
            self._wake()
        for reserve in (*filled, *released):
            if (consumer := self._consumer_of(reserve)) is not None:
                self.spend_credit(consumer)

    def end(self) -> None:
        self._timer.cancel()
        self._linger_timer.cancel()


def _may_be_reserved(lease: Lease) -> bool:
    return lease.bits == 1 and lease.history.delivery_count == 1 and not lease.expires_at_ms
