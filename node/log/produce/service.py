"""Serves Produce and ProduceStream.

Every request takes the same steps. It is converted to one batch for each partition (requests.py),
charged to the memory budgets (send_queues.py), and queued for the leader (send_queue.py). The calls
differ in what they do at a full budget, and in how they return the response.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from cluster.api import RandomSource
from cluster.tasks import TaskGroup
from node.base.config import default_of
from node.base.records.batches import PartitionShare
from node.base.rpc.call import HOLD_S, Deadline, Send
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.base.work.pace import pause_if_due
from node.log.produce.batch import ProducedBatch
from node.log.produce.flow_control import PublishWindow
from node.log.produce.group_appends import GroupAppender
from node.log.produce.requests import RequestResolver, refuse_oversized
from node.log.produce.send_context import SendContext
from node.log.produce.send_queues import SendQueues, draining
from node.log.produce.stream import ProduceSession, StreamRequest
from node.partition.commands import ProducerSequence, SequenceRules, TransactionRef
from node.store.metadata.topics.model import Topic
from node.store.replica import codec
from node.v1 import wire_pb2 as wire

# Raises RequestRefused, or returns the checks that remain if they may have to wait.
Admit = Callable[[ReceivedProduce], Awaitable[None] | None]


@dataclass(frozen=True, slots=True)
class ProduceLimits:
    """Limits the requests that have no response yet. At a limit, unary calls are refused with
    THROTTLED, and streams are not read."""

    node_bytes_max: int = default_of("inflight_bytes_max")
    connection_bytes_max: int = default_of("connection_inflight_bytes_max")
    connection_requests_max: int = default_of("connection_inflight_requests_max")


class ProduceService:
    """The entry point for all batches that are produced through this node."""

    def __init__(self, node: SendContext, random: RandomSource, limits: ProduceLimits) -> None:
        self.node: Final = node
        self.groups: Final = GroupAppender(node)
        self.queues: Final = SendQueues(node, random, limits.node_bytes_max)
        self.resolver: Final = RequestResolver(node.router, self.queues.keyed, node.pace)
        self.shares = self.queues.shares  # The publisher and transactions charge users here too.
        self._router = node.router
        self._limits = limits
        self._sessions: dict[ProduceSession, None] = {}

    @property
    def inflight_bytes(self) -> int:
        """Returns the size of the batches that have no response yet."""
        return self.queues.budget.bytes

    async def stop(self, *, within_s: float) -> None:
        """Stops reading streams, and fails the batches that are unanswered after `within_s`."""
        for session in self._sessions:
            session.stop_reading()
        await self.queues.stop(within_s=within_s)

    # --- single requests -------------------------------------------------------------------------

    async def produce(
        self, received: ReceivedProduce, deadline: Deadline, user: str = ""
    ) -> wire.ProduceResponse:
        """Stores one batch, which counts toward the share of `user`. Raises RequestRefused."""
        size = len(received.batch or b"")
        batches, answered = await self._batches(received, size, deadline, user)
        if len(batches) > 1:
            await asyncio.sleep(0)  # Splitting and sending can each take a whole iteration.
        if (full := self.queues.full_budget(batches, size, user)) is not None:
            raise self.queues.throttled(full, user)
        self.queues.add(batches, size, user, answer_by=deadline.at)
        return await self._response(answered, batches)

    async def enqueue(
        self,
        received: ReceivedProduce,
        deadline: Deadline,
        user: str = "",
        *,
        transaction: TransactionRef | None = None,
    ) -> asyncio.Future[wire.ProduceResponse]:
        """Queues a batch, waiting for room until the deadline. Raises RequestRefused.

        Returns the future of the response, which holds any later error. A batch in a `transaction`
        needs a producer with sequence rules.
        """
        if transaction is not None:
            assert received.request.producer.sequence_rules, "a transaction without sequence rules"
            received.request.producer.transaction = codec.encode_transaction(transaction)
        size = len(received.batch or b"")
        batches, answered = await self._batches(received, size, deadline, user)
        await self.queues.wait_for_room(batches, size, deadline.at, user)
        self.queues.add(batches, size, user, answer_by=deadline.at)
        return answered

    async def _batches(
        self, received: ReceivedProduce, size: int, deadline: Deadline, user: str
    ) -> tuple[list[ProducedBatch], asyncio.Future[wire.ProduceResponse]]:
        """Returns the batches of a single request, and the future of its response."""
        loop = asyncio.get_running_loop()
        begun_at = loop.time()
        topic, shares = await self.resolver.resolve(received, deadline)
        answered: asyncio.Future[wire.ProduceResponse] = loop.create_future()
        batches = self.resolver.batches(
            received,
            topic,
            shares,
            answer=partial(_set_response, answered),
            finished=partial(self.queues.release, size, user),
            begun_at=begun_at,
        )
        return batches, answered

    async def append_transactional(
        self,
        topic: Topic,
        partition: int,
        batch: bytes | memoryview,
        transaction: TransactionRef,
        batch_number: int,
        deadline: Deadline,
        *,
        partition_epoch: int = 0,
        commits: bool = False,
    ) -> wire.ProduceResponse:
        """Stores a batch in a transaction. A repeat with the same `batch_number` gets the original
        answer. With `commits`, it also commits the transaction here. Raises RequestRefused."""
        refuse_oversized(len(batch), topic)
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[wire.ProduceResponse] = loop.create_future()
        rules = SequenceRules.BATCH_NUMBERS
        produced = ProducedBatch(
            topic=topic,
            partition=partition,
            partition_epoch=partition_epoch,
            group_id=self._router.group_id(topic, partition),
            batch=batch,
            size=len(batch),
            producer=ProducerSequence(transaction.producer_id, 1, batch_number, rules),
            answer=partial(_set_response, answered),
            finished=partial(self.queues.release, len(batch)),
            begun_at=loop.time(),
            transaction=transaction,
            commits=commits,
        )
        await self.queues.wait_for_room([produced], produced.size, deadline.at)
        self.queues.add([produced], produced.size, answer_by=deadline.at)
        return await self._response(answered, [produced])

    async def _response(
        self, answered: asyncio.Future[wire.ProduceResponse], batches: list[ProducedBatch]
    ) -> wire.ProduceResponse:
        """Returns the response or raises its error. Cancellation withdraws the unsent batches."""
        try:
            response = await answered
        finally:
            self.queues.drop(batches)
        if response.HasField("error"):
            raise RequestRefused.from_error(response.error)
        return response

    # --- streams ---------------------------------------------------------------------------------

    async def produce_stream(
        self,
        requests: AsyncIterator[ReceivedProduce],
        send: Send[wire.ProduceStreamResponse],
        *,
        admit: Admit | None,
        user: str = "",
        window: PublishWindow | None = None,
    ) -> None:
        """Serves pipelined requests and reports each failure in its response. `admit` may refuse a
        request. It is None for requests that another node has admitted and forwarded; those fail
        with NOT_LEADER unless this node leads the partition."""
        is_forwarded = admit is None
        session = ProduceSession(
            bytes_max=self._limits.connection_bytes_max,
            requests_max=self._limits.connection_requests_max,
            counters=None if is_forwarded else self.node.counters,
            window=window,
            leaders=self.node.flow.leaders,
        )
        self._sessions[session] = None
        try:
            async with TaskGroup("produce stream") as tasks:
                reader = tasks.start(
                    self._read_requests(requests, session, admit, user), name="read"
                )
                session.start(reader)
                # In its own task, an answer does not resume all the callers of this method.
                tasks.start(session.write_answers(send), name="write")
        finally:
            del self._sessions[session]
            for request in list(session.unfinished):
                self.queues.drop(request.batches)
        if session.refusal is not None:
            raise session.refusal  # A request without an answer is certainly not stored.

    async def _read_requests(
        self,
        requests: AsyncIterator[ReceivedProduce],
        session: ProduceSession,
        admit: Admit | None,
        user: str,
    ) -> None:
        """Queues the requests of a stream, until it ends or is refused."""
        is_forwarded = admit is None
        try:
            async for received in requests:
                if not is_forwarded and received.leader_term:
                    received = received._replace(leader_term=0)  # Only nodes may set it.
                await self._queue_request(received, session, admit, user)
                if is_forwarded:
                    # This stream serves all clients of a node. With one request per iteration of
                    # a busy event loop, it would fall behind them.
                    await pause_if_due()
                else:
                    await asyncio.sleep(0)  # The batch is sent before the next one is read.
                del received  # An idle stream would keep it.
        except RequestRefused as refused:  # undecodable, over quota, or revoked
            session.refusal = refused

    async def _queue_request(
        self, received: ReceivedProduce, session: ProduceSession, admit: Admit | None, user: str
    ) -> None:
        """Queues one request of a stream, or answers it with its refusal."""
        loop = asyncio.get_running_loop()
        begun_at = loop.time()
        request = received.request
        size = len(received.batch or b"")
        pending = await session.take(size)
        answer = partial(session.answer, pending)
        try:
            if admit is not None and (checks := admit(received)) is not None:
                await checks
            shares: Sequence[PartitionShare] = ()
            has_partition = request.HasField("partition")
            version = self._router.catalog.version
            topic = session.topics.get(request, version) if has_partition else None
            if topic is None:
                topic, shares = await self.resolver.resolve(received, Deadline(HOLD_S))
                session.topics.add(request, version, topic)
            if has_partition:
                session.order(pending, self._router.group_id(topic, request.partition))
            batches = self.resolver.batches(
                received,
                topic,
                shares,
                answer=answer,
                finished=partial(self._release_request, session, pending, user),
                begun_at=begun_at,
            )
            if not has_partition:
                session.expect_results(pending, sum(batch.result_count for batch in batches))
            if len(batches) > 1:
                await asyncio.sleep(0)  # Splitting and sending can each take a whole iteration.
            while (full := self.queues.full_budget(batches, size, user)) is not None:
                # The transport buffers about as much again of a stream that is not read.
                with self.queues.gate.waiting(2 * size):
                    await full.given()
        except RequestRefused as refused:
            answer(_error_response(request, refused))
            return
        except asyncio.CancelledError:
            answer(_error_response(request, draining()))
            raise
        pending.batches = batches
        session.unfinished[pending] = None
        self.queues.add(batches, size, user, answer_by=loop.time() + HOLD_S)

    def _release_request(self, session: ProduceSession, request: StreamRequest, user: str) -> None:
        # The batches refer to the request, and that cycle would wait for the garbage collector.
        request.batches = []
        session.unfinished.pop(request, None)
        self.queues.release(request.size, user)


def _set_response(
    future: asyncio.Future[wire.ProduceResponse], response: wire.ProduceResponse
) -> None:
    if not future.done():
        future.set_result(response)


def _error_response(request: wire.ProduceRequest, refused: RequestRefused) -> wire.ProduceResponse:
    response = wire.ProduceResponse(request_id=request.request_id, error=refused.error)
    if request.HasField("partition"):
        response.partition = request.partition
    return response
