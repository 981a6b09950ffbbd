"""A stream subscription of the broker in memory: who has which partition, and how far it is."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from quorumq.testing.backlog import Failure, QueueRow
from quorumq.testing.refusing import one_of
from quorumq.testing.subscription import MemorySession, MemorySubscription
from quorumq.testing.tables import BrokerRefusal, MemoryClock, MemoryPartition
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb

# Stores a dead letter, given its subscription, its partition and offset, its row and the reason.
GiveUp = Callable[[MemorySubscription, tuple[int, int], QueueRow, pb.DeadLetter], None]


@dataclass(slots=True)
class SharedPartition:
    """`owner`: the session that has the partition. `heir`: the session that should have it.

    The owner was sent all below `next_offset`, and has committed all below `done`. `revoked_at`:
    when it loses the partition at the latest. None = it keeps the partition.

    `failing` and `skipped` are about the records from the position on. `retries`: by offset, when
    the owner may retry a record whose failure it has reported."""

    number: int
    position: int
    metadata: str = ""
    generation: int = 0
    heir: str = ""
    owner: str = ""
    next_offset: int = 0
    done: int = 0
    revoked_at: float | None = None
    failing: dict[int, QueueRow] = field(default_factory=dict)
    skipped: set[int] = field(default_factory=set)
    retries: dict[int, float] = field(default_factory=dict)

    @property
    def held_records(self) -> int:
        return max(0, self.next_offset - self.done)

    def assign(self, session_id: str) -> None:
        """Nobody has the partition if `session_id` is empty."""
        self.owner, self.revoked_at = session_id, None
        self.generation += 1
        self.next_offset = self.done = self.position
        self.retries.clear()

    def pass_skipped(self) -> None:
        while self.position in self.skipped:
            self.position += 1
            self.next_offset = max(self.next_offset, self.position)
        self.done = max(self.done, self.position)
        self.skipped = {offset for offset in self.skipped if offset >= self.position}
        self.failing = {at: row for at, row in self.failing.items() if at >= self.position}

    def is_done(self, offset: int) -> bool:
        return offset < self.position or offset in self.skipped


class MemoryStream(MemorySubscription):
    """`positions`: where it begins in each partition."""

    def __init__(
        self,
        info: admin_pb2.SubscriptionInfo,
        partitions: Sequence[MemoryPartition],
        positions: Sequence[int],
        clock: MemoryClock,
        give_up: GiveUp,
    ) -> None:
        super().__init__(info, partitions, clock)
        self._give_up = give_up
        self._shared = [SharedPartition(*place) for place in enumerate(positions)]

    # ------------------------------------------------------------------------------------ positions

    def commit(self, wanted: pb.CommitPosition) -> pb.CommitResult:
        at = one_of(self._shared, wanted.partition)
        end = len(self.partitions[wanted.partition].rows)
        is_owners = wanted.HasField("generation")
        if is_owners and wanted.generation != at.generation:
            message = f"generation {wanted.generation} is not the present one, {at.generation}"
            refusal = BrokerRefusal("STALE_GENERATION", message)
            return pb.CommitResult(partition=wanted.partition, error=refusal.error)
        if wanted.position > end:
            message = f"position {wanted.position} is beyond the next offset, {end}"
            refusal = BrokerRefusal("OFFSET_OUT_OF_RANGE", message)
            return pb.CommitResult(partition=wanted.partition, error=refusal.error)
        if wanted.position >= at.position or not (is_owners and at.owner):  # else it is late
            at.position, at.metadata = wanted.position, wanted.metadata
        at.pass_skipped()
        self._clock.tell()
        return pb.CommitResult(partition=wanted.partition, position=at.position)

    def check_for_transaction(self, wanted: pb.CommitPosition) -> None:
        """Raises BrokerRefusal, also for a late position that a plain commit would ignore."""
        at = one_of(self._shared, wanted.partition)
        is_stale = wanted.generation != at.generation or wanted.position <= at.position
        if wanted.HasField("generation") and is_stale:
            message = f"partition {wanted.partition} has another owner or a later position"
            raise BrokerRefusal("STALE_GENERATION", message)
        if wanted.position > (end := len(self.partitions[wanted.partition].rows)):
            message = f"position {wanted.position} is beyond the next offset, {end}"
            raise BrokerRefusal("OFFSET_OUT_OF_RANGE", message)

    def position(self, partition: int) -> pb.PartitionPosition:
        at = one_of(self._shared, partition)
        return pb.PartitionPosition(
            partition=partition,
            position=at.position,
            metadata=at.metadata,
            generation=at.generation,
            end_offset=len(self.partitions[partition].rows),
        )

    # ------------------------------------------------------------------------------------- failures

    def _fail(self, at: SharedPartition, failure: pb.RecordFailure) -> None:
        """Counts an attempt, and gives the record up or sets the time of its retry."""
        config = self.info.config
        offset = failure.offset
        retry = failure.settlement.retry
        backoff_ms = config.retry_delay_ms << min(failure.failed_attempts - 1, 40)
        delay_ms = min(backoff_ms, config.retry_delay_ms_max)
        if retry.HasField("delay_ms"):
            delay_ms = retry.delay_ms
        at.retries[offset] = self._clock.now() + delay_ms / 1000
        if at.is_done(offset):
            return
        is_rejected = failure.settlement.HasField("dead_letter")
        letter = failure.settlement.dead_letter
        if not is_rejected:
            letter = pb.DeadLetter(reason=retry.reason or "processing failed")
        row = at.failing.setdefault(offset, QueueRow())
        if failure.failed_attempts > len(row.failures):
            row.failures.append(Failure(self._clock.now_ms(), letter.reason))
        is_last = 0 < config.failed_attempts_max <= len(row.failures)
        if config.dead_letter_topic and (is_rejected or is_last):
            self._give_up(self, (at.number, offset), row, letter)
            at.skipped.add(offset)
            at.pass_skipped()

    def _tell_due_verdicts(self, at: SharedPartition) -> None:
        for offset, due_at in list(at.retries.items()):
            if at.is_done(offset) or due_at <= self._clock.now():
                del at.retries[offset]
                verdict = pb.VERDICT_SKIP if at.is_done(offset) else pb.VERDICT_RETRY
                self._tell_verdict(at, verdict, offset)

    def _tell_verdict(self, at: SharedPartition, verdict: pb.Verdict, offset: int) -> None:
        told = pb.Verdicts(partition=at.number, generation=at.generation, verdict=verdict)
        told.offsets.append(offset)
        self._tell(at.owner, verdicts=told)

    # ------------------------------------------------------------------------------------ operators

    def cancel(self, partition: int, offset: int) -> pb.SettlementOutcome:
        at = one_of(self._shared, partition)
        if at.is_done(offset):
            return pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED
        if offset >= len(self.partitions[partition].rows):
            return pb.SETTLEMENT_OUTCOME_NOT_FOUND
        at.skipped.add(offset)
        at.pass_skipped()
        self._clock.tell()
        return pb.SETTLEMENT_OUTCOME_SETTLED

    def move(self, partition: int, offset: int) -> int:
        """Its owner gets the partition again, at the new position."""
        at = self._shared[partition]
        if at.owner:
            revoked = pb.Revoked(partition=partition, generation=at.generation)
            self._tell(at.owner, revoked=revoked)
        passed_records = max(0, offset - at.position)
        at.position, at.metadata = offset, ""
        at.failing, at.skipped = {}, set()
        at.assign("")
        self._clock.tell()
        return passed_records

    def describe(self, partition: int) -> admin_pb2.SubscriptionPartition:
        at, stored = self._shared[partition], self.partitions[partition].rows
        told = admin_pb2.SubscriptionPartition(
            partition=partition,
            ack_floor=at.position,
            backlog_records=len(stored) - at.position,
            session_id=at.owner,
            generation=at.generation,
            next_offset=len(stored),
        )
        if at.position < len(stored):
            append_time_ms = stored[at.position].append_time_ms
            told.oldest_unsettled_ms = self._clock.now_ms() - append_time_ms
        return told

    def partitions_of(self, session: MemorySession) -> Sequence[int]:
        return [at.number for at in self._shared if at.owner == session.session_id]

    def held_records(self, _session: MemorySession) -> int:
        """It holds partitions."""
        return 0

    # ------------------------------------------------------------------------------------- sessions

    def expire(self) -> None:
        """It also lets partitions change hands."""
        super().expire()
        self._share_out()
        for at in self._shared:
            self._tell_due_verdicts(at)
            if at.owner != at.heir or at.revoked_at is not None:
                self._hand_over(at)

    def _share_out(self) -> None:
        """Evenly, and so that as few partitions as possible move."""
        shares: dict[str, list[SharedPartition]] = {session_id: [] for session_id in self.sessions}
        waiting = [at for at in self._shared if at.heir not in shares]
        for at in self._shared:
            if at.heir in shares:
                shares[at.heir].append(at)
        while shares:
            by_size = sorted(shares, key=lambda session_id: len(shares[session_id]))
            poor, rich = by_size[0], by_size[-1]
            if not waiting and len(shares[rich]) < len(shares[poor]) + 2:
                return
            at = waiting.pop(0) if waiting else shares[rich].pop()
            at.heir = poor
            shares[poor].append(at)
        for at in waiting:
            at.heir = ""

    def _hand_over(self, at: SharedPartition) -> None:
        """The owner finishes what it got before the heir gets the partition."""
        now = self._clock.now()
        if at.owner:
            told = {"partition": at.number, "generation": at.generation}
            if at.revoked_at is None:
                grace_ms = self.info.config.revoke_timeout_ms
                at.revoked_at = now + grace_ms / 1000
                self._tell(at.owner, revoking=pb.Revoking(**told, grace_ms=grace_ms))
            if at.held_records and now < at.revoked_at:
                return
            self._tell(at.owner, revoked=pb.Revoked(**told))
            at.assign("")
        if at.heir:
            at.assign(at.heir)
            self._tell_assigned(at)

    def _tell_assigned(self, at: SharedPartition) -> None:
        assigned = pb.Assigned(partition=at.number, generation=at.generation, position=at.position)
        assigned.accepts_failures = True
        self._tell(at.owner, assigned=assigned)

    def _tell(self, session_id: str, **event: Any) -> None:
        self.sessions[session_id].events.append(pb.ConsumeResponse(**event))
        self._clock.tell()

    # -------------------------------------------------------------- what a MemorySubscription needs

    def _come_back(self, session: MemorySession, opening: pb.OpenSession) -> None:
        """It goes on behind what had arrived."""
        owned = {at.number: at for at in self._shared if at.owner == session.session_id}
        for at in owned.values():
            at.next_offset = at.position
            at.revoked_at = None  # if it is still to be revoked, that begins anew
        for last in opening.last_offsets:
            at = self._shared[last.partition]
            if last.partition in owned and last.generation == at.generation:
                at.next_offset = max(at.position, last.next_offset)
            else:  # the old stream broke before it told
                revoked = pb.Revoked(partition=last.partition, generation=last.generation)
                self._tell(session.session_id, revoked=revoked)
        for at in owned.values():
            self._tell_assigned(at)

    def _answer(self, request: pb.ConsumeRequest) -> pb.ConsumeResponse | None:
        if request.HasField("failures"):
            at = one_of(self._shared, request.failures.partition)
            is_owned = at.owner and at.generation == request.failures.generation
            for failure in request.failures.failures if is_owned else ():
                self._fail(at, failure)
                if not at.is_done(failure.offset):
                    self._tell_verdict(at, pb.VERDICT_WAIT, failure.offset)
        if not request.HasField("commit"):
            return None
        return pb.ConsumeResponse(committed=pb.Committed(result=self.commit(request.commit)))

    def _next_delivery(self, session: MemorySession) -> pb.Delivery | None:
        """The partition of which it holds the fewest records comes first. Those with a failing
        record do not count toward the window of the others."""
        owned = [at for at in self._shared if at.owner == session.session_id]
        for at in sorted(owned, key=lambda at: at.held_records):
            held = sum(other.held_records for other in owned if at.failing or not other.failing)
            if at.revoked_at is None and (delivery := self._cut(at, session.window_records - held)):
                return delivery
        return None

    def _cut(self, at: SharedPartition, room: int) -> pb.Delivery | None:
        """Leaves out the skipped records, and delivers one that has failed alone."""
        partition = self.partitions[at.number]
        while at.next_offset in at.skipped:
            at.next_offset += 1
        first = at.next_offset
        ends = [max(offset, first + 1) for offset in (*at.failing, *at.skipped) if offset >= first]
        end = min(partition.batch_end(first), first + room, *ends)
        if end <= first:
            return None
        at.next_offset = end
        delivery = partition.delivery(range(first, end))
        delivery.generation = at.generation
        if (row := at.failing.get(first)) is not None:
            counts = delivery.ranges.add(first=first, last=first, failed_attempts=len(row.failures))
            counts.delivery_count = counts.failed_attempts + 1
        return delivery

    def _let_go(self, session_id: str, _why: str) -> None:
        for at in self._shared:
            if at.owner == session_id:
                at.assign("")

    def _due_times(self) -> list[float]:
        retries = [due_at for at in self._shared for due_at in at.retries.values()]
        return [*retries, *(at.revoked_at for at in self._shared if at.revoked_at is not None)]
