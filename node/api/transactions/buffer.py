"""Holds the messages of transactions that an adapter commits in one step, within limits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from node.api.auth.permissions import ANONYMOUS, Principal
from node.api.exchanges.publishing import RoutedMessage
from node.base.shares import UserShares

TRANSACTION_BYTES_MAX = 32 << 20
TRANSACTION_MESSAGES_MAX = 100_000
SERVER_TRANSACTION_BYTES_MAX = 128 << 20  # for one user
# Toward the server's limit, each message counts this much more, for the objects that track it.
OVERHEAD_BYTES = 512


class BufferFull(Exception):
    """`is_shared` means that the limit is that of the server, not that of one transaction."""

    def __init__(self, text: str, *, is_shared: bool) -> None:
        super().__init__(text)
        self.is_shared = is_shared


@dataclass(frozen=True, slots=True)
class TransactionBudget:
    """Counts the bytes of all open transactions of a server, and charges new ones to `user`."""

    shares: UserShares = field(default_factory=lambda: UserShares(SERVER_TRANSACTION_BYTES_MAX))
    user: str = ANONYMOUS.name

    def of(self, principal: Principal) -> TransactionBudget:
        return TransactionBudget(self.shares, principal.name)


class TransactionBuffer:
    """Collects the messages of one transaction, and charges them to the budget until `clear`."""

    def __init__(self, budget: TransactionBudget) -> None:
        self.messages: list[RoutedMessage] = []
        self._budget = budget
        self._held_bytes = 0

    def add(self, messages: Sequence[RoutedMessage], other_bytes: int) -> None:
        """Also charges `other_bytes`, which the adapter holds itself. Raises BufferFull."""
        size = other_bytes
        count = len(self.messages) + len(messages)
        for message in messages:
            size += len(message.data) + OVERHEAD_BYTES
        data_bytes = self._held_bytes + size - count * OVERHEAD_BYTES
        if data_bytes > TRANSACTION_BYTES_MAX or count > TRANSACTION_MESSAGES_MAX:
            text = f"a transaction is limited to {TRANSACTION_BYTES_MAX} bytes"
            text += f" and {TRANSACTION_MESSAGES_MAX} messages"
            raise BufferFull(text, is_shared=False)
        if not self._budget.shares.fits(self._budget.user, size):
            text = f"a node's open transactions are limited to {SERVER_TRANSACTION_BYTES_MAX} bytes"
            raise BufferFull(text, is_shared=True)
        self._held_bytes += size
        self._budget.shares.add(self._budget.user, size)
        self.messages += messages

    def clear(self) -> list[RoutedMessage]:
        """Returns the messages, and gives their room back to the budget."""
        messages = self.messages
        self.messages = []
        self._budget.shares.add(self._budget.user, -self._held_bytes)
        self._held_bytes = 0
        return messages
