"""Buffers what a transaction sends and acknowledges, within the limits of a server."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from node.api.exchanges.publishing import RoutedMessage
from node.api.queues.ledger import (
    Settlement,
)
from node.api.transactions.buffer import (
    OVERHEAD_BYTES,
    BufferFull,
    TransactionBudget,
    TransactionBuffer,
)
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.feeds import Delivered
from quorumq.v1.schedules_pb2 import CreateScheduleRequest

TRANSACTIONS_MAX = 1_000  # that one connection has open


Held = list[Settlement[Delivered]]


class Transaction:
    """Holds the sends and settlements of an open transaction. After a `failure` it cannot
    commit."""

    def __init__(self, budget: TransactionBudget) -> None:
        self.buffer = TransactionBuffer(budget)
        self.schedules: list[CreateScheduleRequest] = []
        # Each key gives the deliveries back to their subscription.
        self.settlements: dict[Callable[[Held], None], Held] = {}
        self.failure: DestinationError | None = None
        self._is_rolled_back = False

    def add(
        self, messages: Sequence[RoutedMessage], schedules: Sequence[CreateScheduleRequest]
    ) -> None:
        """Raises DestinationError at a limit."""
        if self._is_rolled_back:  # That has happened while the message waited for its route.
            raise DestinationError(Problem.ROLLED_BACK, "the transaction has been rolled back")
        try:
            self.buffer.add(messages, sum(one.ByteSize() + OVERHEAD_BYTES for one in schedules))
        except BufferFull as full:
            raise DestinationError(Problem.RESOURCE_LIMIT, str(full)) from None
        self.schedules += schedules

    def roll_back(self) -> None:
        self._is_rolled_back = True
        self.buffer.clear()
        for restore, held in self.settlements.items():
            restore(held)


class OpenTransactions:
    """Finds the transactions of one connection by the ids that its client has given them."""

    def __init__(self, budget: TransactionBudget) -> None:
        self.by_id: dict[object, Transaction] = {}
        self._budget = budget

    def begin(self, name: object) -> None:
        if name in self.by_id:
            raise DestinationError(Problem.ILLEGAL_STATE, f"transaction {name} has already begun")
        if len(self.by_id) >= TRANSACTIONS_MAX:
            text = f"a connection may have {TRANSACTIONS_MAX} open transactions"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)
        self.by_id[name] = Transaction(self._budget)

    def get(self, name: object) -> Transaction:
        if (transaction := self.by_id.get(name)) is None:
            raise DestinationError(Problem.ILLEGAL_STATE, f"transaction {name} has not begun")
        return transaction

    def pop(self, name: object) -> Transaction:
        transaction = self.get(name)
        del self.by_id[name]
        return transaction
