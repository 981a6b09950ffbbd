"""What workers of a queue subscription were given and said, and what must be true of it: nobody is
given what somebody else holds or what is settled, and counters never fall. In the end every record
was acknowledged, or is one dead letter, also when dead letters went back to the queue (invariant 6
to 9)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from quorumq.v1 import messaging_pb2 as pb

Place = tuple[int, int]  # partition, offset

_DONE = (pb.SETTLEMENT_OUTCOME_SETTLED, pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED)


@dataclass(slots=True)
class Known:
    """Of a record. `holder`: nobody else may be given it; "" = it is on its way back to the queue.
    `is_asked`: its holder acknowledged it. `is_settled`: and was told that this is done."""

    holder: str = ""
    is_asked: bool = False
    is_settled: bool = False
    delivery_count: int = 0
    failed_attempts: int = 0
    lease_id: int = 0
    retried_by: str = ""  # a worker whose retry has no answer yet


@dataclass(slots=True)
class Piece:
    """Records of a delivery with which a worker does the same. `due_at`: when it does it.
    `is_asked`: it did, and does it again after an answer that told nothing."""

    partition: int
    lease_id: int
    first: int
    last: int
    action: str
    due_at: float
    is_asked: bool = False

    @property
    def places(self) -> Iterator[Place]:
        return ((self.partition, offset) for offset in range(self.first, self.last + 1))


class QueueLedger:
    """Of one subscription, which began with the first record of its topic."""

    def __init__(self) -> None:
        self.records: dict[Place, Known] = {}
        self.facts: Counter[str] = Counter()

    def delivered(self, worker: str, delivery: pb.Delivery) -> None:
        for told in delivery.ranges:
            for offset in range(told.first, told.last + 1):
                place = (delivery.partition, offset)
                known = self.records.setdefault(place, Known())
                what = f"{worker} is given {place} by {told} of lease {delivery.lease_id}: {known}"
                assert not known.is_settled, f"settled before: {what}"
                assert not known.holder, f"held by {known.holder}: {what}"
                assert told.delivery_count > known.delivery_count, f"delivery_count: {what}"
                assert told.failed_attempts >= known.failed_attempts, f"failed_attempts: {what}"
                self.facts["delivered"] += 1
                self.facts["redelivered"] += told.delivery_count > 1
                self.records[place] = Known(
                    holder=worker,
                    lease_id=delivery.lease_id,
                    delivery_count=told.delivery_count,
                    failed_attempts=told.failed_attempts,
                )

    def asked(self, piece: Piece) -> None:
        """Its holder settles it, and will ask again until it has an answer: this is for the first
        time, since by the second somebody else may hold it."""
        for place in piece.places:
            known = self.records[place]
            if piece.action in ("release", "retry"):
                known.retried_by = known.holder if piece.action == "retry" else ""
                known.holder = ""
                known.failed_attempts += piece.action == "retry"
            known.is_asked = piece.action == "ack"

    def answered(self, piece: Piece, outcome: int) -> None:
        """For `ack`, whose lease was never lost; what others were told may be of the first of two
        tries, by which the lease has ended."""
        if piece.action == "ack":
            assert outcome in _DONE, f"{piece} of a live worker has the outcome {outcome}"
        if piece.action in ("ack", "dead_letter"):
            for place in piece.places:
                self.records[place].is_settled = True
        if piece.action == "retry" and outcome in _DONE:
            for place in piece.places:
                if self.records[place].lease_id == piece.lease_id:
                    self.records[place].retried_by = ""
        self.facts[piece.action] += piece.last - piece.first + 1

    def died(self, worker: str) -> None:
        """What it held goes to others, unless it was settled by the last that it said. The loss
        need not count as a failed attempt: records held together become suspects instead."""
        for known in self.records.values():
            if known.retried_by == worker:
                known.retried_by = ""
                known.failed_attempts -= 1  # the retry may never have arrived
            if known.holder == worker:
                known.holder = ""
                self.facts["abandoned"] += 1

    def check(self, values: Mapping[Place, bytes], dead_letters: Iterable[bytes]) -> None:
        """`values`: of all records, each different, but for dead letters that came back: they are
        stored once more. `dead_letters`: of those that did not."""
        dead, places = Counter(dead_letters), dict[bytes, list[Place]]()
        for place, value in values.items():
            places.setdefault(value, []).append(place)
        assert not dead.keys() - places, "a dead letter of no record"
        for value, stored_at in places.items():
            known = [self.records.get(place, Known()) for place in stored_at]
            given_up = sum(not one.is_asked for one in known)
            in_doubt = sum(one.is_asked and not one.is_settled for one in known)
            letters = len(stored_at) - 1 + dead[value]  # those that came back, and those that stay
            what = f"{value[:20]!r}, {dead[value]} dead letters, stored at {stored_at}: {known}"
            assert given_up <= letters <= given_up + in_doubt, what
        self.facts["dead letters"] += dead.total()
        self.facts["redriven"] += len(values) - len(places)
