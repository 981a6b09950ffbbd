"""Buffers what a transaction sends and acknowledges, within the limits of a server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.api.consuming import Disposition
from node.api.exchange_publishing import RoutedMessage
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.feeds import Taken
from quorumq.v1.schedules_pb2 import CreateScheduleRequest

TRANSACTION_BYTES_MAX = 32 << 20
SERVER_TRANSACTION_BYTES_MAX = 64 << 20
TRANSACTIONS_MAX = 1_000  # that one connection has open
# Each message counts this much more for the objects that track it.
_OVERHEAD_BYTES = 512


@dataclass(slots=True)
class TransactionBudget:
    """Counts the bytes of all open transactions of a server."""

    held_bytes: int = 0


class HeldSettlement(NamedTuple):
    """Holds deliveries until the commit. `restore` gives them back to their subscription."""

    taken: Taken
    disposition: Disposition
    cause: str
    restore: Callable[[Taken], None]


class Transaction:
    """Cannot commit once it has a `failure`."""

    def __init__(self, budget: TransactionBudget) -> None:
        self.messages: list[RoutedMessage] = []
        self.schedules: list[CreateScheduleRequest] = []
        self.settlements: list[HeldSettlement] = []
        self.failure: DestinationError | None = None
        self._budget = budget
        self._held_bytes = 0

    def add(
        self, messages: Sequence[RoutedMessage], schedules: Sequence[CreateScheduleRequest]
    ) -> None:
        """Raises DestinationError at a limit."""
        size = sum(len(one.data) + _OVERHEAD_BYTES for one in messages)
        size += sum(one.ByteSize() + _OVERHEAD_BYTES for one in schedules)
        if self._held_bytes + size > TRANSACTION_BYTES_MAX:
            text = f"a transaction is limited to {TRANSACTION_BYTES_MAX} bytes"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)
        if self._budget.held_bytes + size > SERVER_TRANSACTION_BYTES_MAX:
            text = f"a node's open transactions are limited to {SERVER_TRANSACTION_BYTES_MAX} bytes"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)
        self._held_bytes += size
        self._budget.held_bytes += size
        self.messages += messages
        self.schedules += schedules

    def roll_back(self) -> None:
        self.end()
        by_subscription: dict[Callable[[Taken], None], Taken] = {}
        for held in self.settlements:
            by_subscription.setdefault(held.restore, []).extend(held.taken)
        for restore, taken in by_subscription.items():
            restore(taken)

    def end(self) -> None:
        self._budget.held_bytes -= self._held_bytes
        self._held_bytes = 0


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
