"""Serves the requests with which a producer runs its transactions.

Older clients name each partition with AddPartitionsToTxn or AddOffsetsToTxn before they use it.
Under KIP-890, Produce and TxnOffsetCommit do that themselves, and every EndTxn raises the epoch.

An older client's EndTxn names no transaction. A node that is paused or cut off may forward it after
the client has repeated it elsewhere and begun the next one. It therefore applies only to the
transaction that its connection has last joined. If the client does mean a later one, it retries.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from kafka.protocol.producer import transaction as wire

from node.api.transactions.fenced import ProducerEpoch
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.pace import paced
from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.errors import DENIED, KafkaCode, code_of
from node.protocols.kafka.names import topic_name
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute

_FIRST_FENCED_VERSION = 2  # the first that can report PRODUCER_FENCED
_FIRST_FENCED_INIT_VERSION = 4  # the first such version of InitProducerId
_FIRST_BUMPING_VERSION = 5  # the first version of EndTxn that raises the epoch
_CHECK_TIMEOUT_MS = 10_000
_AddedTopic = wire.AddPartitionsToTxnResponse.AddPartitionsToTxnTopicResult

logger = logging.getLogger(__name__)

# The codes for the reasons that a retry cannot cure.
_FINAL = {
    **dict.fromkeys(DENIED, KafkaCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
    "PRODUCER_FENCED": KafkaCode.PRODUCER_FENCED,
    # As in Kafka, a producer whose transaction has timed out is told that it is fenced.
    "TRANSACTION_ABORTED": KafkaCode.PRODUCER_FENCED,
    "PRODUCER_EXPIRED": KafkaCode.INVALID_PRODUCER_ID_MAPPING,
    "TRANSACTION_NOT_FOUND": KafkaCode.TRANSACTIONAL_ID_NOT_FOUND,
    "TRANSACTION_NOT_OPEN": KafkaCode.INVALID_TXN_STATE,
    "BAD_REQUEST": KafkaCode.INVALID_REQUEST,
    "BAD_NAME": KafkaCode.INVALID_REQUEST,
    "QUOTA": KafkaCode.POLICY_VIOLATION,
    "READ_ONLY": KafkaCode.POLICY_VIOLATION,
    "INTERNAL": KafkaCode.UNKNOWN_SERVER_ERROR,
}
_LOGGED_REASONS = ("BAD_REQUEST", "BAD_NAME", "QUOTA", "READ_ONLY")


class _Joined(NamedTuple):
    """The transaction that a connection has last joined."""

    producer: ProducerEpoch
    number: int


class KafkaTransactions(KafkaModule):
    """Works on every node, because the broker forwards each call to its coordinator."""

    def __init__(self, server: ProtocolServer) -> None:
        super().__init__(server)
        # By `KafkaCall.closed`, which identifies a connection. An entry ends with its connection.
        self._joined: WeakKeyDictionary[asyncio.Future[None], _Joined] = WeakKeyDictionary()

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.InitProducerIdRequest, 0, 5, self._init_producer_id)
        # Later versions are sent only between Kafka's brokers.
        yield KafkaRoute(wire.AddPartitionsToTxnRequest, 0, 3, self._add_partitions)
        yield KafkaRoute(wire.AddOffsetsToTxnRequest, 0, 4, self._add_offsets)
        yield KafkaRoute(wire.EndTxnRequest, 0, 5, self._end)

    async def _init_producer_id(self, call: KafkaCall, request: Any) -> Any:
        response = wire.InitProducerIdResponse
        try:
            if request.transactional_id is None:  # The producer is only idempotent.
                token = await self._api.log_writing.open_producer(call.context)
                return response(error_code=0, producer_id=token, producer_epoch=0)
            if (request.producer_id < 0) != (request.producer_epoch < 0):
                raise bad_request("producer_epoch", "must be given together with the producer id")
            producer = await self._transactions.open(
                request.transactional_id,
                request.transaction_timeout_ms,
                producer_of(request) if request.producer_id >= 0 else None,
                call.context,
            )
        except RequestRefused as refused:
            if request.transactional_id is None:
                code = _idempotent_code(refused)
            else:
                knows_fenced = call.version >= _FIRST_FENCED_INIT_VERSION
                code = transaction_code(refused, knows_fenced=knows_fenced)
            return response(error_code=call.fail(code), producer_id=-1, producer_epoch=-1)
        return response(producer_id=producer.producer_id, producer_epoch=producer.epoch)

    async def _add_partitions(self, call: KafkaCall, request: Any) -> Any:
        """Adds all partitions or none."""
        producer = _producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
        topics = request.v3_and_below_topics
        errors, names = await self._check_partitions(call, topics)
        default_code = KafkaCode.OPERATION_NOT_ATTEMPTED
        if not errors:
            transactional_id = request.v3_and_below_transactional_id
            default_code = await self._enlist(call, transactional_id, producer, names)
        row = _AddedTopic.AddPartitionsToTxnPartitionResult
        results = []
        for topic in topics:
            partitions = await call.rows(
                row(
                    partition_index=n,
                    partition_error_code=errors.get((topic.name, n), default_code),
                )
                for n in topic.partitions
            )
            results.append(_AddedTopic(name=topic.name, results_by_partition=partitions))
        return wire.AddPartitionsToTxnResponse(results_by_topic_v3_and_below=results)

    async def _check_partitions(
        self, call: KafkaCall, topics: Any
    ) -> tuple[dict[tuple[str, int], KafkaCode], list[tuple[str, int]]]:
        """Returns the errors by Kafka's names, and the other partitions by their full names."""
        codes = {}
        names = []
        call.limit_time(_CHECK_TIMEOUT_MS)
        for topic in topics:
            refusal: KafkaCode | None = None
            async for partition in paced(sorted(set(topic.partitions))):
                try:
                    # After one refusal, the rest would each wait for the controller.
                    if refusal is None:
                        name = topic_name(topic.name)
                        await self._api.log_writing.target(name, partition, call.context)
                        names.append((name, partition))
                except RequestRefused as refused:
                    refusal = call.fail(_partition_code(refused))
                if refusal is not None:
                    codes[topic.name, partition] = refusal
            await asyncio.sleep(0)
        return codes, names

    async def _add_offsets(self, call: KafkaCall, request: Any) -> Any:
        """Only begins the transaction. TxnOffsetCommit names the partitions that take part."""
        code = await self._enlist(call, request.transactional_id, producer_of(request), [])
        return wire.AddOffsetsToTxnResponse(error_code=code)

    async def _enlist(
        self,
        call: KafkaCall,
        transactional_id: str,
        producer: ProducerEpoch,
        names: list[tuple[str, int]],
    ) -> KafkaCode:
        """Adds partitions to the producer's transaction, and remembers it for EndTxn."""
        try:
            ref = await self._transactions.join(transactional_id, producer, names, call.context)
        except RequestRefused as refused:
            return _failure(call, refused)
        self._joined[call.closed] = _Joined(producer, ref.number)
        return KafkaCode.NONE

    async def _end(self, call: KafkaCall, request: Any) -> Any:
        raises_epoch = call.version >= _FIRST_BUMPING_VERSION
        joined = self._joined.get(call.closed)
        number = 0  # whichever transaction is the current one
        if not raises_epoch and joined is not None and joined.producer == producer_of(request):
            number = joined.number
        try:
            producer = await self._transactions.end(
                request.transactional_id,
                producer_of(request),
                call.context,
                commit=request.committed,
                raises_epoch=raises_epoch,
                number=number,
            )
        except RequestRefused as refused:
            if refused.reason == "OPERATION_CONFLICT":
                # A later transaction has begun. If the client retries, it means that one.
                self._joined.pop(call.closed, None)
            code = _failure(call, refused)
            return wire.EndTxnResponse(error_code=code, producer_id=-1, producer_epoch=-1)
        return wire.EndTxnResponse(producer_id=producer.producer_id, producer_epoch=producer.epoch)


def producer_of(request: Any) -> ProducerEpoch:
    return _producer(request.producer_id, request.producer_epoch)


def _producer(producer_id: int, epoch: int) -> ProducerEpoch:
    """Maps a negative id or epoch to the producer id 0, which no transactional id has."""
    is_valid = min(producer_id, epoch) >= 0
    return ProducerEpoch(producer_id, epoch) if is_valid else ProducerEpoch(0, 0)


def _failure(call: KafkaCall, refused: RequestRefused) -> KafkaCode:
    return call.fail(transaction_code(refused, knows_fenced=call.version >= _FIRST_FENCED_VERSION))


def _partition_code(refused: RequestRefused) -> KafkaCode:
    if refused.reason == "BAD_NAME":
        return KafkaCode.UNKNOWN_TOPIC_OR_PARTITION
    code = code_of(refused)
    is_final = code in (KafkaCode.UNKNOWN_TOPIC_OR_PARTITION, KafkaCode.TOPIC_AUTHORIZATION_FAILED)
    return code if is_final else KafkaCode.COORDINATOR_NOT_AVAILABLE


def _idempotent_code(refused: RequestRefused) -> KafkaCode:
    if refused.reason in DENIED:
        return KafkaCode.CLUSTER_AUTHORIZATION_FAILED
    return KafkaCode.COORDINATOR_LOAD_IN_PROGRESS if refused.error.retriable else code_of(refused)


def transaction_code(refused: RequestRefused, *, knows_fenced: bool) -> KafkaCode:
    """Returns the code, and logs a reason that the response has no room for.

    `knows_fenced` states whether the request's version has PRODUCER_FENCED. After any temporary
    refusal, the client sends FindCoordinator again and repeats its request.
    """
    if any(one.field == "timeout_ms" for one in refused.error.field_violations):
        return KafkaCode.INVALID_TRANSACTION_TIMEOUT
    code = _FINAL.get(refused.reason, KafkaCode.COORDINATOR_NOT_AVAILABLE)
    if refused.reason in _LOGGED_REASONS:
        logger.info("refused a request of a Kafka transaction: %s", refused)
    if code is KafkaCode.PRODUCER_FENCED and not knows_fenced:
        return KafkaCode.INVALID_PRODUCER_EPOCH
    return code
