"""Holds the messages of transactions that an adapter commits in one step, within limits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from node.api.exchange_publishing import RoutedMessage

TRANSACTION_BYTES_MAX = 32 << 20
SERVER_TRANSACTION_BYTES_MAX = 64 << 20
# Each message counts this much more for the objects that track it.
OVERHEAD_BYTES = 512


class BufferFull(Exception):
    """`is_shared` means that the limit is that of the server, not that of one transaction."""

    def __init__(self, text: str, *, is_shared: bool) -> None:
        super().__init__(text)
        self.is_shared = is_shared


@dataclass(slots=True)
class TransactionBudget:
    """Counts the bytes of all open transactions of a server."""

    held_bytes: int = 0


class TransactionBuffer:
    """Collects the messages of one transaction, and charges them to the budget until `clear`."""

    def __init__(self, budget: TransactionBudget) -> None:
        self.messages: list[RoutedMessage] = []
        self._budget = budget
        self._held_bytes = 0

    def add(self, messages: Sequence[RoutedMessage], other_bytes: int) -> None:
        """Also charges `other_bytes`, which the adapter holds itself. Raises BufferFull."""
        size = other_bytes
        for message in messages:
            size += len(message.data) + OVERHEAD_BYTES
        if self._held_bytes + size > TRANSACTION_BYTES_MAX:
            text = f"a transaction is limited to {TRANSACTION_BYTES_MAX} bytes"
            raise BufferFull(text, is_shared=False)
        if self._budget.held_bytes + size > SERVER_TRANSACTION_BYTES_MAX:
            text = f"a node's open transactions are limited to {SERVER_TRANSACTION_BYTES_MAX} bytes"
            raise BufferFull(text, is_shared=True)
        self._held_bytes += size
        self._budget.held_bytes += size
        self.messages += messages

    def clear(self) -> list[RoutedMessage]:
        """Returns the messages, and gives their room back to the budget."""
        messages, self.messages = self.messages, []
        self._budget.held_bytes -= self._held_bytes
        self._held_bytes = 0
        return messages
