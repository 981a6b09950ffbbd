"""Runs the transactions of the broker in memory.

Their work is kept aside, and is checked and applied at the commit. Unlike a node, the broker in
memory therefore never holds back the records behind an open transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Any

from quorumq import methods
from quorumq.partitioner import KAFKA_PARTITIONERS, full_slot_map, hashed_bytes, partition_of
from quorumq.testing.catalog import Answer, MemoryCatalog
from quorumq.testing.receipts import without_receipts
from quorumq.testing.refusing import one_of
from quorumq.testing.subscriptions import MemorySubscriptions
from quorumq.testing.tables import BrokerRefusal, MemoryClock, records_in
from quorumq.v1 import errors_pb2, records_pb2
from quorumq.v1 import transactions_pb2 as pb

_TIMEOUT_MS = 60_000

_Change = Callable[[], object]


@dataclass(slots=True)
class _Owner:
    """Holds the latest transaction of a session or of a transactional id."""

    owner_id: int
    info: pb.TransactionInfo
    number: int = 0
    steps: list[pb.TransactRequest] = field(default_factory=list)
    cause: errors_pb2.Reason = errors_pb2.REASON_UNSPECIFIED

    def abort(self, refusal: BrokerRefusal) -> None:
        if self.info.state == pb.TRANSACTION_STATE_OPEN:
            self.info.state, self.steps = pb.TRANSACTION_STATE_ABORTED, []
            self.info.abort_reason, self.cause = refusal.error.message, refusal.error.reason


class MemoryTransactions:
    def __init__(
        self, clock: MemoryClock, catalog: MemoryCatalog, subscriptions: MemorySubscriptions
    ) -> None:
        self._clock = clock
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._owners: dict[tuple[str, str], _Owner] = {}  # by namespace and id, or "" and session
        self.answers = [
            Answer(methods.OPEN_TRANSACTIONAL_PRODUCER, self._open),
            Answer(methods.TRANSACT, self._transact),
            Answer(methods.LIST_TRANSACTIONS, self._list),
            Answer(methods.DESCRIBE_TRANSACTION, self._describe),
            Answer(methods.ABORT_TRANSACTION, self._abort),
        ]

    async def _open(self, request: Any, _call: object) -> pb.OpenTransactionalProducerResponse:
        name, namespace = request.transactional_id, request.namespace or "default"
        if not 1 <= len(name.encode()) <= 255:
            raise BrokerRefusal("BAD_REQUEST", "transactional_id: must have 1 to 255 bytes")
        older = self._owners.get((namespace, name))
        producer = pb.TransactionalProducer(
            transactional_id=name,
            namespace=namespace,
            producer_id=older.info.producer_id if older else self._clock.new_id(),
            epoch=older.info.epoch + 1 if older else 0,
        )
        fields = {descriptor.name: value for descriptor, value in producer.ListFields()}
        info = pb.TransactionInfo(state=pb.TRANSACTION_STATE_EMPTY, **fields)
        self._owners[namespace, name] = _Owner(self._clock.new_id(), info)
        return pb.OpenTransactionalProducerResponse(producer=producer)

    async def _transact(self, request: pb.TransactRequest, _call: object) -> pb.TransactResponse:
        owner = self._owner_of(request)
        info = owner.info
        if request.number < owner.number:
            raise BrokerRefusal("TRANSACTION_NOT_OPEN", "a later transaction has begun")
        if request.number > owner.number:
            owner.number, owner.steps = request.number, []
            info.transaction_id = f"{owner.owner_id}-{request.number}"
            info.state, info.abort_reason = pb.TRANSACTION_STATE_OPEN, ""
            info.started_at_ms = self._clock.now_ms()
            info.timeout_ms = request.timeout_ms or _TIMEOUT_MS
        self._expire(owner)
        if request.end == pb.TRANSACTION_END_ABORT:
            owner.abort(BrokerRefusal("UNSPECIFIED", "its client aborted it"))
            return pb.TransactResponse(state=info.state, transaction_id=info.transaction_id)
        if info.state == pb.TRANSACTION_STATE_OPEN and request.step == len(owner.steps):
            self._run_step(owner, request)
        if info.state == pb.TRANSACTION_STATE_ABORTED:
            raise _aborted(owner.cause, info.abort_reason)
        return pb.TransactResponse(state=info.state, transaction_id=info.transaction_id)

    def _owner_of(self, request: pb.TransactRequest) -> _Owner:
        if request.session:
            new = _Owner(self._clock.new_id(), pb.TransactionInfo())
            return self._owners.setdefault(("", request.session), new)
        producer = request.producer
        owner = self._owners[producer.namespace, producer.transactional_id]
        if producer.epoch != owner.info.epoch:
            message = f"a newer producer has opened {producer.transactional_id}"
            raise _aborted(errors_pb2.REASON_PRODUCER_FENCED, message)
        return owner

    def _expire(self, owner: _Owner) -> None:
        if self._clock.now_ms() >= owner.info.started_at_ms + owner.info.timeout_ms:
            message = f"it was open for more than {owner.info.timeout_ms} ms"
            owner.abort(BrokerRefusal("TRANSACTION_TIMED_OUT", message))

    def _run_step(self, owner: _Owner, request: pb.TransactRequest) -> None:
        owner.steps.append(request)
        is_commit = request.end == pb.TRANSACTION_END_COMMIT
        try:
            steps = owner.steps if is_commit else [request]
            changes = [change for step in steps for change in self._checked_changes(step)]
        except BrokerRefusal as refusal:
            owner.abort(refusal)
            return
        if is_commit:
            for change in changes:
                change()
            owner.info.state, owner.steps = pb.TRANSACTION_STATE_COMMITTED, []
            self._clock.tell()

    def _checked_changes(self, step: pb.TransactRequest) -> Iterator[_Change]:
        """Yields functions that cannot fail. Raises BrokerRefusal."""
        if step.publishes:
            message = "MemoryBroker has no exchanges or named queues; use `quorumq dev` to try them"
            raise BrokerRefusal("FEATURE_NOT_ENABLED", message)
        for entry in step.records:
            yield from self._appends(entry)
        for acks in map(without_receipts, step.acks):
            queue = self._subscriptions.queue(acks)
            if not all(map(queue.holds, acks.settlements)):
                raise BrokerRefusal(
                    "LEASE_LOST", f"a record of {acks.topic} is not leased any more"
                )
            yield partial(queue.settle, acks.settlements)
        for commit in step.positions:
            stream = self._subscriptions.stream(commit)
            for position in commit.positions:
                stream.check_for_transaction(position)
                yield partial(stream.commit, position)

    def _appends(self, entry: pb.TransactionRecords) -> Iterator[_Change]:
        info, partitions = self._catalog.topic(entry.topic, entry.topic_id)
        slot_map = full_slot_map((), hash_slots=info.hash_slots, partitions=len(partitions))
        records, keyless = records_in(entry.batch), self._clock.new_id() % len(partitions)
        if (size := max(one.ByteSize() for one in records)) > info.config.record_bytes_max:
            message = f"a record has {size} bytes, {info.config.record_bytes_max} are allowed"
            raise BrokerRefusal("RECORD_TOO_LARGE", message)

        def number_of(record: records_pb2.Record) -> int:
            if entry.HasField("partition"):
                return entry.partition
            if (hashed := hashed_bytes(record)) is None:
                return keyless
            if partitioner := KAFKA_PARTITIONERS.get(info.config.key_hash):
                return partitioner(hashed, len(partitions))
            return partition_of(hashed, slot_map)

        for number, some in groupby(sorted(records, key=number_of), number_of):
            yield partial(one_of(partitions, number).append, list(some), self._clock.now_ms())

    async def _list(self, request: Any, _call: object) -> pb.ListTransactionsResponse:
        response = pb.ListTransactionsResponse()
        for (namespace, _), owner in sorted(self._owners.items(), key=_listing_order):
            self._expire(owner)
            info = owner.info
            is_shown = info.state == pb.TRANSACTION_STATE_OPEN or (
                request.include_idle and namespace
            )
            is_old = self._clock.now_ms() - info.started_at_ms >= request.older_than_ms
            if is_shown and is_old and info.transactional_id.startswith(request.prefix):
                response.transactions.append(info)
        return response

    async def _describe(self, request: Any, _call: object) -> pb.DescribeTransactionResponse:
        return pb.DescribeTransactionResponse(transaction=self._find(request).info)

    async def _abort(self, request: Any, _call: object) -> pb.AbortTransactionResponse:
        owner = self._find(request)
        if owner.info.state == pb.TRANSACTION_STATE_COMMITTED:
            raise BrokerRefusal("OPERATION_CONFLICT", "the transaction has committed")
        owner.abort(BrokerRefusal("UNSPECIFIED", "an operator aborted it"))
        return pb.AbortTransactionResponse(transaction=owner.info)

    def _find(self, request: Any) -> _Owner:
        found = self._owners.get((request.namespace or "default", request.transactional_id))
        for owner in self._owners.values():
            self._expire(owner)
            is_open = owner.info.state == pb.TRANSACTION_STATE_OPEN
            if is_open and owner.info.transaction_id == request.transaction_id:
                found = owner
        if found is None:
            raise BrokerRefusal("TRANSACTION_NOT_FOUND", "there is no such transaction")
        return found


def _listing_order(item: tuple[tuple[str, str], _Owner]) -> tuple[bool, tuple[str, str]]:
    return not item[0][0], item[0]


def _aborted(cause: errors_pb2.Reason, message: str) -> BrokerRefusal:
    refusal = BrokerRefusal("TRANSACTION_ABORTED", message)
    refusal.error.cause = cause
    return refusal
