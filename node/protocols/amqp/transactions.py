"""Holds the messages of open transactions within the limits of a channel and a node."""

from __future__ import annotations

from node.api.exchange_publishing import RoutedMessage
from node.protocols.amqp.errors import AmqpError, ReplyCode, precondition_failed
from node.rpc.errors import RequestRefused

TRANSACTION_BYTES_MAX = 32 << 20
NODE_TRANSACTION_BYTES_MAX = 64 << 20
# Each message counts this much more for the objects that track it.
_OVERHEAD_BYTES = 512


def failed_commit(refused: RequestRefused) -> AmqpError:
    """Returns the channel error for a commit. The manual promises how its text begins."""
    outcome = "tx aborted" if refused.error.outcome_known else "tx outcome unknown"
    why = refused.error.message.removeprefix("the transaction was aborted: ")
    return precondition_failed(f"{outcome}: {why}")


class TransactionBudget:
    """Counts the bytes of all open transactions of a node."""

    def __init__(self) -> None:
        self.held_bytes = 0


class OpenTransaction:
    """Collects the messages of one channel, and the frames that return unroutable ones."""

    def __init__(self, budget: TransactionBudget) -> None:
        self._budget = budget
        self._held_bytes = 0
        self._messages: list[RoutedMessage] = []
        self._returns: list[bytes] = []

    @property
    def has_messages(self) -> bool:
        return bool(self._messages)

    def add(self, message: RoutedMessage, return_frames: bytes) -> None:
        """Raises AmqpError at a limit."""
        size = len(message.data) + len(return_frames) + _OVERHEAD_BYTES
        if self._held_bytes + size > TRANSACTION_BYTES_MAX:
            raise precondition_failed(f"a transaction is limited to {TRANSACTION_BYTES_MAX} bytes")
        if self._budget.held_bytes + size > NODE_TRANSACTION_BYTES_MAX:
            text = f"a node's open transactions are limited to {NODE_TRANSACTION_BYTES_MAX} bytes"
            raise AmqpError(ReplyCode.RESOURCE_ERROR, text)
        self._held_bytes += size
        self._budget.held_bytes += size
        self._messages.append(message)
        if return_frames:
            self._returns.append(return_frames)

    def end(self) -> tuple[list[RoutedMessage], bytes]:
        """Returns the messages and the return frames, and begins the next transaction."""
        ended = self._messages, b"".join(self._returns)
        self._budget.held_bytes -= self._held_bytes
        self._held_bytes, self._messages, self._returns = 0, [], []
        return ended
