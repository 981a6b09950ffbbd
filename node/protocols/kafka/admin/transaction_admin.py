"""Serves the requests with which tools inspect and abort transactions.

`kafka-transactions.sh abort` sends WriteTxnMarkers, with which Kafka's coordinators end a
transaction in a partition. Only aborts are accepted here.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterable
from functools import partial
from typing import Any

from kafka.protocol.admin import transactions as wire
from kafka.protocol.producer.transaction import WriteTxnMarkersRequest, WriteTxnMarkersResponse

from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.errors import KafkaCode, code_of
from node.protocols.kafka.log_offsets import checked_name
from node.protocols.kafka.names import kafka_name
from node.protocols.kafka.routes import SUCCESS, KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.transactions import transaction_code
from quorumq.v1 import transactions_pb2 as pb
from quorumq.v1.admin_pb2 import ListProducersRequest, ProducerInfo

_STATES = {
    pb.TRANSACTION_STATE_EMPTY: "Empty",
    pb.TRANSACTION_STATE_OPEN: "Ongoing",
    pb.TRANSACTION_STATE_COMMITTING: "PrepareCommit",
    pb.TRANSACTION_STATE_ABORTING: "PrepareAbort",
    pb.TRANSACTION_STATE_COMMITTED: "CompleteCommit",
    pb.TRANSACTION_STATE_ABORTED: "CompleteAbort",
}
_KNOWN_STATES = {*_STATES.values(), "PrepareEpochFence", "Dead"}
_IDLE_STATES = {"Empty", "CompleteCommit", "CompleteAbort"}
_ABORT_CODES = {
    "PERMISSION_DENIED": KafkaCode.CLUSTER_AUTHORIZATION_FAILED,
    "TRANSACTION_NOT_FOUND": KafkaCode.TRANSACTIONAL_ID_NOT_FOUND,
    "OPERATION_CONFLICT": KafkaCode.INVALID_TXN_STATE,
}
_PAGE_SIZE = 1_000
_IDLE_PRODUCERS_MAX = 1_000  # of a partition, besides those with an open transaction
_TIMEOUT_MS = 10_000
_SEQUENCE_WRAP = 1 << 31

_Described = wire.DescribeTransactionsResponse.TransactionState
_ProducersTopic = wire.DescribeProducersResponse.TopicResponse
_MarkerResult = WriteTxnMarkersResponse.WritableTxnMarkerResult
_MarkerTopic = _MarkerResult.WritableTxnMarkerTopicResult


class KafkaTransactionAdmin(KafkaModule):
    """Shows the transactional ids of the default namespace, whichever protocol uses them."""

    def routes(self) -> Iterable[KafkaRoute]:
        query = partial(KafkaRoute, cancels_on_close=True)
        yield query(wire.ListTransactionsRequest, 0, 1, self._list)
        yield query(wire.DescribeTransactionsRequest, 0, 0, self._describe)
        yield query(wire.DescribeProducersRequest, 0, 0, self._producers)
        yield KafkaRoute(WriteTxnMarkersRequest, 1, 2, self._write_markers)

    async def _list(self, call: KafkaCall, request: Any) -> Any:
        response = wire.ListTransactionsResponse
        # An empty filter selects everything.
        state_filter = set(request.state_filters)
        id_filter = set(request.producer_id_filters)
        asked = pb.ListTransactionsRequest(
            include_idle=not state_filter or not state_filter.isdisjoint(_IDLE_STATES),
            older_than_ms=max(request.duration_filter, 0),
            page_size=_PAGE_SIZE,
        )
        code = KafkaCode.NONE
        transactions = []
        try:
            transactions = await self._coordinated_here(call, asked)
        except RequestRefused as refused:
            # This is the only code that makes the Java client repeat the request.
            retry = KafkaCode.COORDINATOR_LOAD_IN_PROGRESS
            code = call.fail(retry if refused.error.retriable else refused)
        listed = await call.rows(
            response.TransactionState(
                transactional_id=info.transactional_id,
                producer_id=info.producer_id,
                transaction_state=_STATES[info.state],
            )
            for info in transactions
            if (not state_filter or _STATES[info.state] in state_filter)
            and (not id_filter or info.producer_id in id_filter)
        )
        unknown = sorted(state_filter - _KNOWN_STATES)
        return response(error_code=code, unknown_state_filters=unknown, transaction_states=listed)

    async def _coordinated_here(
        self, call: KafkaCall, request: pb.ListTransactionsRequest
    ) -> list[pb.TransactionInfo]:
        """Returns the transactions that this node coordinates, as clients ask every broker. The
        broker with the lowest id also reports those of the nodes that clients cannot ask."""
        transactions = []
        brokers = call.brokers.live()
        while True:
            page = await self._api.transactions.list_transactions(request, call.context)
            if page.unavailable_coordinators:
                raise RequestRefused("NO_LEADER", "a transaction coordinator did not answer")
            for info in page.transactions:
                node_id = info.coordinator_node_id
                reporting_node = node_id if node_id in brokers else min(brokers)
                is_here = reporting_node == self._config.node_id
                if is_here and info.transactional_id and info.namespace == call.context.namespace:
                    transactions.append(info)
            if not page.next_page_token:
                return transactions
            request.page_token = page.next_page_token

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        call.limit_time(_TIMEOUT_MS)
        names = dict.fromkeys(request.transactional_ids)
        described = [await self._describe_one(call, name) for name in names]
        return wire.DescribeTransactionsResponse(transaction_states=described)

    async def _describe_one(self, call: KafkaCall, name: str) -> Any:
        await asyncio.sleep(0)
        asked = pb.DescribeTransactionRequest(transactional_id=name)
        try:
            response = await self._api.transactions.describe_transaction(asked, call.context)
        except RequestRefused as refused:
            code = call.fail(transaction_code(refused, knows_fenced=True))
            return _Described(error_code=code, transactional_id=name, topics=[])
        info = response.transaction
        topics: dict[str, list[int]] = {}
        for participant in info.participants:
            if participant.topic and (topic := kafka_name(participant.topic)) is not None:
                topics.setdefault(topic, []).append(participant.partition)
        return _Described(
            error_code=0,
            transactional_id=name,
            transaction_state=_STATES[info.state],
            transaction_timeout_ms=info.timeout_ms,
            transaction_start_time_ms=info.started_at_ms or -1,
            producer_id=info.producer_id,
            producer_epoch=info.epoch,
            topics=[_Described.TopicData(topic=t, partitions=p) for t, p in topics.items()],
        )

    async def _producers(self, call: KafkaCall, request: Any) -> Any:
        call.limit_time(_TIMEOUT_MS)
        asked = await call.merged((t.name, t.partition_indexes) for t in request.topics)
        topics = []
        for name, numbers in asked.items():
            partitions = [await self._producers_entry(call, name, number) for number in numbers]
            topics.append(_ProducersTopic(name=name, partitions=partitions))
            await pause_if_due()
        return wire.DescribeProducersResponse(topics=topics)

    async def _producers_entry(self, call: KafkaCall, name: str, partition: int) -> Any:
        entry = _ProducersTopic.PartitionResponse
        await pause_if_due()
        try:
            producers = await self._producers_of(call, name, partition)
        except RequestRefused as refused:
            return entry(partition_index=partition, **call.error(refused, {}), active_producers=[])
        states = [_producer_state(producer, self._api.wall_ms()) for producer in producers]
        return entry(partition_index=partition, **SUCCESS, active_producers=states)

    async def _producers_of(self, call: KafkaCall, name: str, partition: int) -> list[ProducerInfo]:
        """Returns all producers with an open transaction, and the most recently active others."""
        topic = checked_name(name, partition)
        asked = ListProducersRequest(topic=topic, partition=partition, page_size=_PAGE_SIZE)
        busy = list[ProducerInfo]()
        idle = list[ProducerInfo]()
        while True:
            await asyncio.sleep(0)
            page = await self._api.admin.list_producers(asked, call.context)
            for producer in page.producers:
                if producer.transaction_id:
                    busy.append(producer)
                else:
                    idle.append(producer)
            idle = heapq.nsmallest(_IDLE_PRODUCERS_MAX, idle, key=lambda producer: producer.idle_ms)
            if not page.next_page_token:
                return busy + idle
            asked.page_token = page.next_page_token

    async def _write_markers(self, call: KafkaCall, request: Any) -> Any:
        call.limit_time(_TIMEOUT_MS)
        results = []
        for marker in request.markers:
            topics = []
            for topic in marker.topics:
                partitions = [
                    _MarkerTopic.WritableTxnMarkerPartitionResult(
                        partition_index=n, error_code=await self._abort(call, marker, topic.name, n)
                    )
                    for n in topic.partition_indexes
                ]
                topics.append(_MarkerTopic(name=topic.name, partitions=partitions))
                await pause_if_due()
            results.append(_MarkerResult(producer_id=marker.producer_id, topics=topics))
            await pause_if_due()
        return WriteTxnMarkersResponse(markers=results)

    async def _abort(self, call: KafkaCall, marker: Any, name: str, partition: int) -> KafkaCode:
        """Aborts the whole transaction, as aborting it in one partition would break atomicity."""
        await pause_if_due()
        if marker.transaction_result:  # a commit marker
            return call.fail(KafkaCode.INVALID_REQUEST)
        try:
            for producer in await self._producers_of(call, name, partition):
                if producer.producer_id == marker.producer_id and producer.transaction_id:
                    if marker.producer_epoch < _kafka_epoch(producer):
                        return call.fail(KafkaCode.INVALID_PRODUCER_EPOCH)
                    asked = pb.AbortTransactionRequest(transaction_id=producer.transaction_id)
                    await self._api.transactions.abort_transaction(asked, call.context)
        except RequestRefused as refused:
            return call.fail(_ABORT_CODES.get(refused.reason) or code_of(refused))
        return KafkaCode.NONE


def _kafka_epoch(producer: ProducerInfo) -> int:
    """Partitions count epochs from 1. Those of native producers can exceed Kafka's range."""
    return min(max(producer.epoch - 1, 0), 2**15 - 1)


def _producer_state(producer: ProducerInfo, now_ms: int) -> Any:
    has_records = producer.HasField("transaction_first_offset")
    has_sequence = producer.HasField("last_sequence")
    return _ProducersTopic.PartitionResponse.ProducerState(
        producer_id=producer.producer_id,
        producer_epoch=_kafka_epoch(producer),
        last_sequence=producer.last_sequence % _SEQUENCE_WRAP if has_sequence else -1,
        last_timestamp=now_ms - producer.idle_ms,
        coordinator_epoch=-1,
        current_txn_start_offset=producer.transaction_first_offset if has_records else -1,
    )
