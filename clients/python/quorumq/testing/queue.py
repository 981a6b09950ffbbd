"""A queue subscription of the broker in memory: who holds which record, and what comes of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import groupby
from math import inf

from quorumq.testing.backlog import Backlog, Failure, QueueRow
from quorumq.testing.refusing import check_settlement, one_of
from quorumq.testing.subscription import MemorySession, MemorySubscription
from quorumq.testing.tables import MemoryClock, MemoryPartition
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb

# As on a node, a larger lost window is redelivered once before its records become suspects.
_SUSPECTS_AT_FIRST_LOSS_MAX = 256


class MemoryQueue(MemorySubscription):
    """Of all partitions. `starts`: where it begins in each. `give_up` is told what becomes a dead
    letter: where it is, its row and why."""

    def __init__(
        self,
        info: admin_pb2.SubscriptionInfo,
        partitions: Sequence[MemoryPartition],
        starts: Sequence[int],
        clock: MemoryClock,
        give_up: Callable[[MemoryQueue, tuple[int, int], QueueRow, pb.DeadLetter], None],
    ) -> None:
        super().__init__(info, partitions, clock)
        self._give_up = give_up
        self._backlogs = [
            Backlog(partition, start, info.config, clock)
            for partition, start in zip(partitions, starts, strict=True)
        ]
        # What each lease was at first, by its id. It is void when the queue has another backlog.
        self._leases: dict[int, tuple[Backlog, list[int]]] = {}
        self._dropped = [admin_pb2.SubscriptionPartition() for _ in partitions]  # counts only

    def lease(
        self, session: MemorySession, max_records: int, partitions: Sequence[int] = ()
    ) -> pb.Delivery | None:
        lease_id = len(self._leases) + 1
        backlogs = [one_of(self._backlogs, number) for number in partitions] or self._backlogs
        has_suspects = any(backlog.next_suspect() for backlog in backlogs)
        held = (row for _, row in self._rows() if row.session_id == session.session_id)
        if any(has_suspects or row.is_suspect for row in held):
            return None  # a suspect is always the only record that its consumer holds
        for backlog in backlogs:
            if taken := backlog.next_suspect() if has_suspects else backlog.take(max_records):
                self._leases[lease_id] = backlog, list(taken)
                for row in taken.values():
                    row.delivery_count += 1
                    row.lease_id, row.session_id = lease_id, session.session_id
                    row.lease_ends_at = self._clock.now() + (session.lease_ms / 1000 or inf)
                return self.delivery(lease_id)
        return None

    def leases(self, session_id: str = "") -> list[admin_pb2.LeaseInfo]:
        """What is held under each, by one session or all."""
        held = {
            (number, row.lease_id): row.session_id
            for (number, _), row in self._rows()
            if row.lease_id and session_id in ("", row.session_id)
        }
        found = []
        for (number, lease_id), holder in sorted(held.items()):
            delivery = self.delivery(lease_id)
            lease = admin_pb2.LeaseInfo(
                partition=number, lease_id=lease_id, session_id=holder, ranges=delivery.ranges
            )
            if delivery.HasField("lease_expires_at_ms"):
                lease.remaining_ms = delivery.lease_expires_at_ms - self._clock.now_ms()
            found.append(lease)
        return found

    def delivery(self, lease_id: int) -> pb.Delivery:
        """Of what is still held."""
        backlog, offsets = self._leases[lease_id]
        held = {
            offset: row
            for offset in offsets
            if (row := backlog.rows.get(offset)) and row.lease_id == lease_id
        }
        delivery = backlog.partition.delivery(list(held))
        delivery.lease_id = lease_id
        ends_at = min(row.lease_ends_at for row in held.values())
        if ends_at != inf:
            left_ms = (ends_at - self._clock.now()) * 1000
            delivery.lease_expires_at_ms = self._clock.now_ms() + int(left_ms)
        alike = groupby(
            enumerate(held.items()),
            lambda at: (at[1][0] - at[0], at[1][1].delivery_count, len(at[1][1].failures)),
        )
        for (_, count, failed), run in alike:
            offsets = [offset for _, (offset, _) in run]
            delivery.ranges.add(
                first=offsets[0], last=offsets[-1], delivery_count=count, failed_attempts=failed
            )
        return delivery

    # ------------------------------------------------------------------------------------ operators

    def move(self, partition: int, offset: int) -> int:
        """Leases and sessions from before are void."""
        former, stored = self._backlogs[partition], self.partitions[partition]
        self._backlogs[partition] = Backlog(stored, offset, self.info.config, self._clock)
        for session_id in list(self.sessions):
            self.end_session(session_id)
        return sum(at < offset for at in former.unsettled())

    def describe(self, partition: int) -> admin_pb2.SubscriptionPartition:
        described = self._backlogs[partition].describe()
        described.MergeFrom(self._dropped[partition])
        return described

    def cancel(self, partition: int, offset: int) -> pb.SettlementOutcome:
        outcome = one_of(self._backlogs, partition).cancel(offset)
        self._clock.tell()  # who held it has room for another one
        return outcome

    def partitions_of(self, _session: MemorySession) -> Sequence[int]:
        return range(len(self.partitions))

    def held_records(self, session: MemorySession) -> int:
        return sum(row.session_id == session.session_id for _, row in self._rows())

    # ------------------------------------------------------------------------------------- settling

    def settle(self, settlements: Sequence[pb.Settlement]) -> list[pb.SettlementResult]:
        """All are refused if one is malformed."""
        for settlement in settlements:
            check_settlement(settlement)
        self.expire()
        results = [
            pb.SettlementResult(
                partition=settlement.partition,
                lease_id=settlement.lease_id,
                range=run,
                outcome=self._settle(settlement, run),
            )
            for settlement in settlements
            for run in (not settlement.HasField("extend") and settlement.ranges) or [None]
        ]
        self._clock.tell()
        return results

    def holds(self, settlement: pb.Settlement) -> bool:
        """Returns whether all of the ranges are still held under the lease."""
        rows = one_of(self._backlogs, settlement.partition).rows
        offsets = (at for run in settlement.ranges for at in range(run.first, run.last + 1))
        return all(at in rows and rows[at].lease_id == settlement.lease_id for at in offsets)

    def _settle(
        self, settlement: pb.Settlement, run: pb.OffsetRange | None
    ) -> pb.SettlementOutcome:
        """All of it or nothing, where what is settled counts as done."""
        lease_id = settlement.lease_id
        if lease_id not in self._leases:
            return pb.SETTLEMENT_OUTCOME_NOT_FOUND
        backlog, leased = self._leases[lease_id]
        number = backlog.partition.number
        if backlog is not self._backlogs[number]:
            return pb.SETTLEMENT_OUTCOME_LEASE_LOST
        wanted = leased if run is None else range(run.first, run.last + 1)
        if run is None and settlement.ranges:  # an extension, whose ranges share one result
            wanted = [
                at for at in leased if any(r.first <= at <= r.last for r in settlement.ranges)
            ]
        if not wanted or not set(wanted) <= set(leased):
            return pb.SETTLEMENT_OUTCOME_NOT_FOUND
        rows = {offset: backlog.rows.get(offset) for offset in wanted}
        held = {at: row for at, row in rows.items() if row and row.lease_id == lease_id}
        if any(row and row.lease_id != lease_id for row in rows.values()) and (run or not held):
            return pb.SETTLEMENT_OUTCOME_LEASE_LOST
        for offset, row in held.items():
            self._carry_out(settlement, (number, offset), row)
        return pb.SETTLEMENT_OUTCOME_SETTLED if held else pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED

    def _carry_out(self, settlement: pb.Settlement, place: tuple[int, int], row: QueueRow) -> None:
        action, config = settlement.WhichOneof("action"), self.info.config
        if action == "ack":
            del self._backlogs[place[0]].rows[place[1]]
        elif action == "extend":
            row.lease_ends_at = self._clock.now() + settlement.extend.lease_ms / 1000
        elif action == "dead_letter":
            self._dead_letter(place, row, settlement.dead_letter)
        elif action == "release":
            row.delivery_count -= settlement.release.undelivered
            self._give_back(place, row)
        else:
            row.was_lost = row.is_suspect = False  # the consumer has survived it
            retry = settlement.retry
            doubled = config.retry_delay_ms * 2.0 ** len(row.failures)
            backoff_ms = min(doubled, config.retry_delay_ms_max)
            delay_ms = retry.delay_ms if retry.HasField("delay_ms") else backoff_ms
            why = retry.reason or "processing failed"
            self._give_back(place, row, delay_s=delay_ms / 1000, why=why)

    def _give_back(
        self, place: tuple[int, int], row: QueueRow, *, delay_s: float = 0.0, why: str = ""
    ) -> None:
        row.lease_id, row.session_id, row.lease_ends_at = 0, "", inf
        row.due_at = self._clock.now() + delay_s
        if not why:
            return
        if len(row.failures) + 1 == self.info.config.failed_attempts_max:
            self._dropped[place[0]].attempt_limit_dropped_records += 1
            self._dead_letter(place, row, pb.DeadLetter(reason=why))
        else:
            row.failures.append(Failure(self._clock.now_ms(), why))

    def _take_from_lost(
        self, place: tuple[int, int], row: QueueRow, why: str, held_records: int
    ) -> None:
        """Requeues a lost consumer's record, and charges it only if it was held alone."""
        has_limit = self.info.config.failed_attempts_max > 0
        is_alone = len(self.partitions) == held_records == 1 and row.lease_ends_at == inf
        has_failed = row.is_suspect or is_alone or not has_limit
        row.is_suspect = row.was_lost or (has_limit and held_records <= _SUSPECTS_AT_FIRST_LOSS_MAX)
        row.was_lost = True
        self._give_back(place, row, why=why if has_failed else "")

    def _held_counts(self) -> Counter[tuple[int, str]]:
        """Counts the leased records by partition and session id."""
        return Counter((place[0], row.session_id) for place, row in self._rows() if row.lease_id)

    def _dead_letter(self, place: tuple[int, int], row: QueueRow, letter: pb.DeadLetter) -> None:
        row.failures.append(Failure(self._clock.now_ms(), letter.reason))
        del self._backlogs[place[0]].rows[place[1]]
        if not letter.discard:
            self._give_up(self, place, row, letter)

    # -------------------------------------------------------------- what a MemorySubscription needs

    def expire(self) -> None:
        super().expire()
        now = self._clock.now()
        for backlog in self._backlogs:
            backlog.look()
        lost = {one.session_id for one in self.sessions.values() if one.is_disconnected}
        held = self._held_counts()
        if self.info.config.failed_attempts_max:  # A pull may have crashed on any of its records.
            lost |= {holder for (_, holder), count in held.items() if count > 1} - {*self.sessions}
        for place, row in self._rows():
            if row.lease_ends_at <= now and row.session_id in lost:
                self._take_from_lost(
                    place, row, "the lease expired", held[place[0], row.session_id]
                )
            elif row.lease_ends_at <= now:
                self._give_back(place, row, why="the lease expired")
            rows = self._backlogs[place[0]].rows
            if not row.lease_id and row.expires_at <= now and place[1] in rows:
                del rows[place[1]]
                self._dropped[place[0]].ttl_dropped_records += 1

    def _come_back(self, session: MemorySession, opening: pb.OpenSession) -> None:
        last = {told.partition: told.lease_id for told in opening.last_lease_ids}
        for lease in self.leases(session.session_id):
            if lease.lease_id > last.get(lease.partition, 0):
                delivery = self.delivery(lease.lease_id)
                session.events.append(pb.ConsumeResponse(delivery=delivery))

    def _answer(self, request: pb.ConsumeRequest) -> pb.ConsumeResponse | None:
        if not request.HasField("settle"):
            return None
        results = self.settle(request.settle.settlements)
        settled = pb.Settled(settle_id=request.settle.settle_id, results=results)
        return pb.ConsumeResponse(settled=settled)

    def _next_delivery(self, session: MemorySession) -> pb.Delivery | None:
        room = session.window_records - self.held_records(session)
        return self.lease(session, room) if room > 0 else None

    def _let_go(self, session_id: str, why: str) -> None:
        held = self._held_counts()
        for place, row in self._rows():
            if row.session_id == session_id and why:
                self._take_from_lost(place, row, why, held[place[0], session_id])
            elif row.session_id == session_id:
                self._give_back(place, row)

    def _due_times(self) -> list[float]:
        return [
            row.lease_ends_at if row.lease_id else at
            for _, row in self._rows()
            for at in (row.due_at, row.expires_at)
        ]

    def _rows(self) -> list[tuple[tuple[int, int], QueueRow]]:
        """With partition and offset."""
        return [
            ((number, offset), row)
            for number, backlog in enumerate(self._backlogs)
            for offset, row in backlog.rows.items()
        ]
