"""Coordinates local transactions (part 4 of the specification), for links of any address.

The destination model buffers each transaction and commits it in one step. Until then nothing is
stored, so the loss of the connection or of its node rolls the transaction back.

A client begins a transaction by sending `declare` to a *coordinator*, and ends it with `discharge`.
A *retirement* is an outcome, such as `accepted`, that it gives to deliveries in the transaction.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

from node.api.exchanges.publishing import RoutedMessage
from node.api.queues.consuming import Consumption
from node.api.queues.ledger import Settlement, enlist, receipt_of
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.amqp.parts import Waiting
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.activemq.client import JmsClient
from node.protocols.amqp10.composites import composite_of
from node.protocols.amqp10.consuming import disposition_of
from node.protocols.amqp10.errors import Amqp10Error, Condition, DecodeError
from node.protocols.amqp10.publishing import reject
from node.protocols.amqp10.sections import parse_message
from node.protocols.amqp10.termini import (
    PRESETTLED,
    Retirement,
    TargetLink,
    TargetTerminus,
    unknown_transaction,
)

_CAPABILITIES = ("amqp:local-transactions", "amqp:multi-txns-per-ssn", "amqp:multi-ssns-per-txn")
_WAITING_MAX = 16  # Further requests of a link make its connection wait.


class LocalTransaction:
    """A `Transaction` of the destination model, plus the outcomes from RabbitMQ's addresses."""

    def __init__(self, model: Client, transaction_id: bytes) -> None:
        self.id = transaction_id
        self._model = model
        self._buffered = model.begin(transaction_id)
        self._retirements: list[Retirement] = []
        self._settlements: list[Settlement[tuple[Consumption, Any]]] = []  # outside the model

    def state_of(self, outcome: p.Outcome) -> p.TransactionalState:
        return p.TransactionalState(txn_id=self.id, outcome=outcome)

    def publish(self, message: RoutedMessage) -> None:
        self._buffered.add((message,), ())

    def retire(self, retirement: Retirement, consumption: Consumption | None) -> None:
        """Adds an outcome. `consumption` is None if the model settles the deliveries itself."""
        self._retirements.append(retirement)
        if consumption is not None:
            # A settlement needs a tag for each delivery, but any numbers do here.
            taken = list(enumerate((consumption, receipt) for receipt in retirement.receipts))
            self._settlements.append(Settlement(taken, disposition_of(retirement.outcome)))

    def fail(self, why: str) -> None:
        if self._buffered.failure is None:
            self._buffered.failure = DestinationError(Problem.ROLLED_BACK, why)

    async def commit(self) -> None:
        """Ends the transaction in any case. Raises DestinationError.

        `enlist` turns the outcomes from outside the model into acknowledgements that join the
        commit. Their sources are told afterwards.
        """
        try:
            with ExitStack() as stack:
                try:
                    inputs, afterwards = await enlist(self._settlements, stack)
                except RequestRefused as refused:
                    self._model.rollback(self.id)
                    raise DestinationError(Problem.ROLLED_BACK, refused.error.message) from None
                await self._model.commit(self.id, inputs)
        except DestinationError:
            await self._end_retirements(is_committed=False)
            raise
        for taken, disposition, _ in afterwards:
            _, (consumption, _) = taken[0]  # The deliveries of a settlement share it.
            consumption.source.settle([receipt_of(delivery) for _, delivery in taken], disposition)
        await self._end_retirements(is_committed=True)

    async def roll_back(self) -> None:
        with suppress(DestinationError):  # A model that has closed has rolled it back already.
            self._model.rollback(self.id)
        await self._end_retirements(is_committed=False)

    async def _end_retirements(self, *, is_committed: bool) -> None:
        for retirement in self._retirements:
            if is_committed:
                retirement.complete()
            else:
                retirement.roll_back()
            await pause_if_due()


class _Request(NamedTuple):
    """A declare or discharge that has not been answered."""

    delivery: int
    discharged: LocalTransaction | None  # None for a declare
    commits: bool


class CoordinatorTarget(TargetTerminus):
    """Answers the requests of one link in order. The connection does not wait for a commit."""

    holds_connection = True

    def __init__(self, link: TargetLink, client: JmsClient, reply: p.Coordinator) -> None:
        reply.capabilities = _CAPABILITIES
        self._link = link
        self._client = client
        self._open: dict[bytes, LocalTransaction] = {}
        self._waiting: deque[_Request] = deque()
        self._answering: asyncio.Task[None] | None = None

    async def receive(self, delivery: int, payload: bytes, transaction: bytes | None) -> None:
        if delivery == PRESETTLED:
            raise Amqp10Error(Condition.ILLEGAL_STATE, "a coordinator takes unsettled messages")
        if len(self._waiting) >= _WAITING_MAX:
            await self.flush()
        try:
            match composite_of(parse_message(payload).value()):
                case p.Declare(global_id=None):
                    self._enqueue(delivery, None)
                case p.Declare():
                    text = "distributed transactions are not supported"
                    raise Amqp10Error(Condition.NOT_IMPLEMENTED, text)
                case p.Discharge(txn_id=transaction_id, fail=fail):
                    # Messages of the transaction may still wait on other links.
                    await self._link.peer.pass_backlogs()
                    ended = self._take(transaction_id)
                    if self._link.peer.is_receiving(transaction_id):
                        ended.fail("a message of the transaction is incomplete")
                    self._enqueue(delivery, ended, commits=not fail)
                case _:
                    raise DecodeError("a coordinator takes only declare and discharge")
        except Amqp10Error as error:
            reject(self._link, [delivery], error)

    async def flush(self) -> None:
        if self._answering is not None:
            await asyncio.wait([self._answering])

    def close(self, is_closed: bool) -> Waiting:
        """Drops waiting declares, and rolls back the open transactions.

        The rollbacks run in the answering task, because a timeout must not cut them short.
        """
        discharges = [request for request in self._waiting if request.discharged is not None]
        self._waiting = deque(discharges)
        for transaction_id in list(self._open):
            self._enqueue(PRESETTLED, self._take(transaction_id))  # No client awaits an answer.
        return self.flush()

    def _take(self, transaction_id: bytes) -> LocalTransaction:
        if transaction_id not in self._open:
            raise unknown_transaction()
        del self._link.peer.transactions[transaction_id]
        return self._open.pop(transaction_id)

    def _enqueue(
        self, delivery: int, ended: LocalTransaction | None, *, commits: bool = False
    ) -> None:
        self._waiting.append(_Request(delivery, ended, commits))
        if self._answering is None:
            tasks = self._link.peer.parts.tasks
            self._answering = tasks.start(self._answer_all(), name="coordinator")

    async def _answer_all(self) -> None:
        while self._waiting:
            delivery, ended, commits = self._waiting.popleft()
            try:
                if ended is None:
                    self._link.settle([delivery], self._declare())
                else:
                    await (ended.commit() if commits else ended.roll_back())
                    self._link.settle([delivery], p.ACCEPTED)
            except Exception as failure:
                reject(self._link, [delivery], failure)
        self._answering = None

    def _declare(self) -> p.Declared:
        begun = LocalTransaction(self._client.model, self._client.new_transaction_id())
        self._open[begun.id] = begun
        self._link.peer.transactions[begun.id] = begun
        return p.Declared(txn_id=begun.id)
