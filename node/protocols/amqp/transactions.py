"""Holds the messages of open transactions within the limits of a channel and a node."""

from __future__ import annotations

from node.api.exchanges.publishing import RoutedMessage
from node.api.transactions.buffer import BufferFull, TransactionBudget, TransactionBuffer
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp.errors import AmqpError, ReplyCode, precondition_failed


def failed_commit(refused: RequestRefused) -> AmqpError:
    """Returns the channel error for a commit. The manual promises how its text begins."""
    outcome = "tx aborted" if refused.error.outcome_known else "tx outcome unknown"
    why = refused.error.message.removeprefix("the transaction was aborted: ")
    return precondition_failed(f"{outcome}: {why}")


class OpenTransaction:
    """Collects the messages of one channel, and the frames that return unroutable ones."""

    def __init__(self, budget: TransactionBudget) -> None:
        self._buffer = TransactionBuffer(budget)
        self._returns: list[bytes] = []

    @property
    def has_messages(self) -> bool:
        return bool(self._buffer.messages)

    def add(self, message: RoutedMessage, return_frames: bytes) -> None:
        """Raises AmqpError at a limit."""
        try:
            self._buffer.add((message,), len(return_frames))
        except BufferFull as full:
            if full.is_shared:
                raise AmqpError(ReplyCode.RESOURCE_ERROR, str(full)) from None
            raise precondition_failed(str(full)) from None
        if return_frames:
            self._returns.append(return_frames)

    def end(self) -> tuple[list[RoutedMessage], bytes]:
        """Returns the messages and the return frames, and begins the next transaction."""
        returns, self._returns = self._returns, []
        return self._buffer.clear(), b"".join(returns)
