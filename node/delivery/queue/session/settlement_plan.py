"""Validates a client's settlements, and translates them to requests for the partitions' leaders.

The requests to one partition are its *rounds*, which the leader receives one after another. One is
usually enough. A request has a flat *column* of numbers for each kind of settlement, as described
in leader/settle_calls.py. The client gets one result for each range, in the order of its request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from node.base.records.ingest import NUMBER_MAX, RECORDS_MAX, BatchLimits, BatchRefused, ingest
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.work.steps import Steps, completed
from node.delivery.queue.leader.settle_calls import EXTENDED_WIDTH, RETURNED_WIDTH, add_extension
from node.delivery.queue.receipts import without_receipts
from node.partition.commands import DEAD_LETTER_REASON_BYTES_MAX
from node.partition.queues.update import (
    DISCARDED_UNDELIVERABLE,
    DISCARDING_REASONS,
    EXPIRE_NOW,
    FINAL_REASONS,
    KEEP_PREFIX,
    REJECTED,
    GiveUp,
    QueueAcks,
    SettlementOutcome,
)
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import check_lease
from node.v1 import consume_pb2 as own
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import records_pb2

SETTLEMENTS_MAX = 10_000
RANGES_MAX = 20_000  # A replica applies them without yielding, which takes it 40 ms.
RETRY_DELAY_MS_MAX = 31_536_000_000
DEAD_LETTER_HEADERS_MAX = 100
_DEAD_LETTER_LIMITS = BatchLimits(record_bytes_max=32 << 10, batch_bytes_max=32 << 10)

ADAPTER_REJECTED = "%rejected"  # stands for REJECTED in the transactions of other protocols
_COLUMNS = ("settled", "returned", "given_up", "extended")
_WHOLE_LEASE = (0, 0)  # a first offset and a count
_RESULTS_PER_STEP = 2_000


@dataclass(slots=True)
class _Round:
    """Holds one request to a partition, and for each column the indexes of its results."""

    request: own.SettleRequest
    indexes_by_column: dict[str, list[int]] = field(default_factory=partial(defaultdict, list))
    named: set[int] = field(default_factory=set)  # the ids of all leases that it settles
    whole: set[int] = field(default_factory=set)  # leases that are settled without ranges

    def result_indexes(self) -> list[int]:
        """Returns the indexes in the order of the leader's outcomes."""
        return [index for column in _COLUMNS for index in self.indexes_by_column.get(column, ())]

    def admit(self, settlement: pb.Settlement) -> bool:
        """Registers a settlement, or returns False if it needs a new round.

        A settlement without ranges covers what earlier ones have left of its lease. The leader
        applies a round column by column, so only separate rounds preserve that order.
        """
        if settlement.HasField("extend"):
            return True
        lease_id = settlement.lease_id
        is_whole = not settlement.ranges
        if lease_id in (self.named if is_whole else self.whole):
            return False
        self.named.add(lease_id)
        if is_whole:
            self.whole.add(lease_id)
        return True


@dataclass(slots=True)
class SettlementPlan:
    """Holds the results of a request, and the rounds that each partition has yet to answer.

    A session's plan ends with a call of `answered`. A request that this node has built itself needs
    neither validation nor results, so its plan only keeps the leader's `outcomes` or an `error`.
    """

    results: list[pb.SettlementResult]
    rounds: dict[int, list[_Round]]
    answered: Callable[[SettlementPlan], None] = lambda _plan: None
    settlements: Sequence[pb.Settlement] = ()  # as the client has sent them
    outcomes: bytes = b""
    error: RequestRefused | None = None

    @classmethod
    def of_request(
        cls, partition: int, request: own.SettleRequest, answered: Callable[[SettlementPlan], None]
    ) -> SettlementPlan:
        return cls([], {partition: [_Round(request)]}, answered)

    def interrupt(self) -> None:
        """Marks the releases as caused by the stop of this node."""
        for rounds in self.rounds.values():
            for one in rounds:
                one.request.is_interrupted = True

    def record(self, partition: int, outcomes: bytes) -> None:
        """Takes the outcomes of the partition's next round."""
        current = self.rounds[partition].pop(0)
        if not self.rounds[partition]:
            del self.rounds[partition]
        if not self.results:
            self.outcomes = outcomes
            return
        for index, outcome in zip(current.result_indexes(), outcomes, strict=True):
            self.results[index].outcome = outcome  # type: ignore[assignment]

    def fail(self, partition: int, refused: RequestRefused) -> None:
        """Sets the error in the results of all rounds that the partition has not answered."""
        self.error = refused
        for unanswered in self.rounds[partition]:
            for index in unanswered.result_indexes():
                self.results[index].error.CopyFrom(refused.error)


def plan_settlements(
    router: PartitionRouter,
    topic: Topic,
    subscription_id: str,
    settlements: Sequence[pb.Settlement],
) -> SettlementPlan:
    """Validates settlements and groups them by partition. Raises RequestRefused."""
    return completed(plan_in_steps(router, topic, subscription_id, settlements))


def plan_settle(
    router: PartitionRouter,
    topic: Topic,
    subscription_id: str,
    settle: pb.Settle,
    answer: Callable[[pb.Settled], None],
) -> SettlementPlan:
    """Plans a request of a Consume stream, whose results go to `answer`. Raises RequestRefused."""
    plan = plan_settlements(router, topic, subscription_id, settle.settlements)
    plan.answered = lambda done: answer(
        pb.Settled(settle_id=settle.settle_id, results=done.results)
    )
    return plan


def plan_single_ack(
    topic: Topic, subscription_id: str, settle: pb.Settle, answer: Callable[[pb.Settled], None]
) -> SettlementPlan | None:
    """Plans a valid acknowledgement of one record, and returns None for any other request.

    A consumer with a small window sends one for each job, so it skips the general planner.
    """
    settlements = settle.settlements
    if len(settlements) != 1:
        return None
    one = settlements[0]
    ranges = one.ranges
    if len(ranges) != 1 or not one.HasField("ack") or one.receipts:
        return None
    only = ranges[0]
    partition = one.partition
    lease_id = one.lease_id
    offset = only.first
    if offset != only.last or max(offset, lease_id) > NUMBER_MAX or partition >= topic.partitions:
        return None

    def answered(plan: SettlementPlan) -> None:
        settled = pb.Settled(settle_id=settle.settle_id)
        result = settled.results.add(partition=partition, lease_id=lease_id)
        result.range.CopyFrom(only)
        if plan.error is None:
            result.outcome = plan.outcomes[0]  # type: ignore[assignment]
        else:
            result.error.CopyFrom(plan.error.error)
        answer(settled)

    request = own.SettleRequest(subscription_id=subscription_id, settled=(lease_id, offset, 1))
    return SettlementPlan([], {partition: [_Round(request)]}, answered, settlements)


def plan_in_steps(
    router: PartitionRouter,
    topic: Topic,
    subscription_id: str,
    settlements: Sequence[pb.Settlement],
) -> Steps[SettlementPlan]:
    """Works like `plan_settlements`, but lets the caller yield during a large request."""
    if not 1 <= len(settlements) <= SETTLEMENTS_MAX:
        raise bad_request(
            "settlements", f"{len(settlements)} given, 1 to {SETTLEMENTS_MAX} are allowed"
        )
    ranges = sum([len(one.ranges) + len(one.receipts) for one in settlements])
    if ranges > RANGES_MAX:
        raise bad_request("settlements", f"have {ranges} ranges, {RANGES_MAX} are allowed")
    results: list[pb.SettlementResult] = []
    by_partition: dict[int, list[_Round]] = {}
    yielded = 0
    for number, settlement in enumerate(settlements):
        name = f"settlements[{number}]"
        parts: tuple[pb.Settlement, ...] = (settlement,)
        if settlement.receipts:
            parts = without_receipts(settlement, subscription_id, name)
        for part in parts:
            partition = part.partition
            rounds = by_partition.get(partition)
            if rounds is None:
                router.group_id(topic, partition)  # raises RequestRefused
                rounds = by_partition[partition] = []
            if not rounds or not rounds[-1].admit(part):
                request = own.SettleRequest(subscription_id=subscription_id)
                rounds.append(_Round(request))
                rounds[-1].admit(part)
            _add_to_round(rounds[-1], part, name, results)
            if len(results) - yielded >= _RESULTS_PER_STEP:
                yield
                yielded = len(results)
    return SettlementPlan(results, by_partition, settlements=settlements)


def _add_to_round(
    current: _Round, settlement: pb.Settlement, name: str, results: list[pb.SettlementResult]
) -> None:
    """Adds a settlement to the columns of its partition's request."""
    request = current.request
    lease_id = settlement.lease_id
    if lease_id > NUMBER_MAX:
        raise bad_request(f"{name}.lease_id", f"{lease_id} is above 2^53-1")
    action = settlement.WhichOneof("action")
    column, arguments = _checked_action(settlement, action, name)
    headers = _checked_headers(settlement.dead_letter, name) if action == "dead_letter" else b""
    has_ranges = settlement.ranges and action != "extend"  # an extension has a single result
    ranges = _checked_ranges(settlement, name) if has_ranges else [_WHOLE_LEASE]
    for first, count in ranges:
        result = pb.SettlementResult(partition=settlement.partition, lease_id=lease_id)
        if count:
            result.range.first = first
            result.range.last = first + count - 1
        results.append(result)
        if count > RECORDS_MAX:  # No lease is that large.
            result.outcome = int(SettlementOutcome.NOT_FOUND)  # type: ignore[assignment]
            continue
        current.indexes_by_column[column].append(len(results) - 1)
        match action:
            case "ack":
                request.settled.extend((lease_id, first, count))
            case "dead_letter":
                reason = _stored_reason(settlement.dead_letter)
                request.given_up.add(
                    lease_id=lease_id, first=first, count=count, reason=reason, headers=headers
                )
            case "extend":
                if settlement.extend.reclaim:
                    request.reclaims.append(len(request.extended) // EXTENDED_WIDTH)
                (lease_ms,) = arguments
                add_extension(request, lease_id, lease_ms, _checked_ranges(settlement, name))
            case "release" | "retry":
                entry = len(request.returned) // RETURNED_WIDTH
                if reason := settlement.retry.reason:
                    request.reasons.add(entry=entry, reason=reason)
                if settlement.release.undelivered:
                    request.undelivered.append(entry)
                request.returned.extend((lease_id, first, count, *arguments))


def check_failure(settlement: pb.Settlement, name: str) -> bytes:
    """Validates the settlement in a stream consumer's report, and returns the encoded headers for
    its dead letter. Raises RequestRefused."""
    action = settlement.WhichOneof("action")
    if action not in ("retry", "dead_letter") or settlement.dead_letter.discard:
        raise bad_request(f"{name}.action", "must be retry, or dead_letter without discard")
    _checked_action(settlement, action, name)
    return _checked_headers(settlement.dead_letter, name)


def _stored_reason(dead_letter: pb.DeadLetter) -> str:
    """Some reasons tell the queue to discard the record. A consumer's text must not do that."""
    reason = dead_letter.reason
    if dead_letter.discard:
        return DISCARDED_UNDELIVERABLE
    if reason == ADAPTER_REJECTED:
        return REJECTED
    is_reserved = reason in DISCARDING_REASONS or reason in FINAL_REASONS
    return KEEP_PREFIX + reason if is_reserved else reason


def _checked_ranges(settlement: pb.Settlement, name: str) -> Iterator[tuple[int, int]]:
    """Yields the first offset and the count of each range."""
    for number, wanted in enumerate(settlement.ranges):
        if not wanted.first <= wanted.last <= NUMBER_MAX:
            raise bad_request(
                f"{name}.ranges[{number}]", f"{wanted.first} to {wanted.last} is no range"
            )
        yield wanted.first, wanted.last - wanted.first + 1


def _checked_action(
    settlement: pb.Settlement, action: str | None, name: str
) -> tuple[str, tuple[int, ...]]:
    """Returns the action's column, and the values that follow the range there. In `returned`, these
    are 1 for a failure, and the delay plus 1, or 0 for the queue's own delay."""
    match action:
        case "ack":
            return "settled", ()
        case "release":
            return "returned", (0, 0)
        case "retry":
            retry = settlement.retry
            _check_reason(f"{name}.retry.reason", retry.reason)
            if not retry.HasField("delay_ms"):
                return "returned", (1, 0)
            check_within(f"{name}.retry.delay_ms", retry.delay_ms, 0, RETRY_DELAY_MS_MAX)
            return "returned", (1, retry.delay_ms + 1)
        case "dead_letter":
            dead_letter = settlement.dead_letter
            _check_reason(f"{name}.dead_letter.reason", dead_letter.reason)
            check_within(
                f"{name}.dead_letter.headers", len(dead_letter.headers), 0, DEAD_LETTER_HEADERS_MAX
            )
            return "given_up", ()
        case "extend":
            lease_ms = settlement.extend.lease_ms
            if not lease_ms:
                return "extended", (EXPIRE_NOW,)
            check_lease(f"{name}.extend.lease_ms", lease_ms)
            return "extended", (lease_ms,)
    raise bad_request(f"{name}.action", "is required, or of a newer version than this node's")


def _checked_headers(dead_letter: pb.DeadLetter, name: str) -> bytes:
    """Validates headers like a producer's, since an unstorable dead letter blocks later ones."""
    if not dead_letter.headers:
        return b""
    record = records_pb2.Record(headers=dead_letter.headers)
    records = records_pb2.RecordList(records=[record])
    batch = records_pb2.RecordBatch(record_count=1, records=records)
    try:
        ingest(batch.SerializeToString(), _DEAD_LETTER_LIMITS, has_producer=False)
    except BatchRefused as refused:
        raise bad_request(f"{name}.dead_letter.headers", refused.message) from refused
    return record.SerializeToString()


def _check_reason(name: str, reason: str) -> None:
    size = len(reason.encode())
    if size > DEAD_LETTER_REASON_BYTES_MAX:
        raise bad_request(name, f"has {size} bytes, {DEAD_LETTER_REASON_BYTES_MAX} are allowed")


def acks_by_partition(
    router: PartitionRouter,
    topic: Topic,
    subscription: Subscription,
    settlements: Sequence[pb.Settlement],
) -> dict[int, QueueAcks]:
    """Validates the acknowledgements of a transaction, and groups them by partition.

    Raises RequestRefused if a settlement is malformed, or cannot be part of a transaction.
    """
    if subscription.kind is not SubscriptionKind.QUEUE:
        text = f"{subscription.name} is of kind STREAM: commit a position instead"
        raise bad_request("subscription", text)
    for number, one in enumerate(settlements):
        if one.WhichOneof("action") not in ("ack", "dead_letter"):
            text = "must be ack or dead_letter in a transaction"
            raise bad_request(f"settlements[{number}].action", text)
        # Without them, the transaction could not tell that a part of the lease has expired.
        if not (one.ranges or one.receipts):
            raise bad_request(f"settlements[{number}].ranges", "are required in a transaction")
    plan = plan_settlements(router, topic, subscription.subscription_id, settlements)
    if any(result.outcome for result in plan.results):
        raise RequestRefused("LEASE_LOST", "a range has more records than any lease")
    failed_attempts_max = settings_with_policies(router.catalog, subscription).failed_attempts_max
    found = {}
    for partition, (only_round,) in plan.rounds.items():
        request = only_round.request
        given_up = tuple(
            GiveUp(one.lease_id, one.first, one.count, one.reason, one.headers)
            for one in request.given_up
        )
        found[partition] = QueueAcks(
            subscription.subscription_id, failed_attempts_max, tuple(request.settled), given_up
        )
    return found
