"""Holds the messages for queues in the memory of nodes until their transaction has committed."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from cluster.tasks import TaskGroup
from node.partition.coordinator import rows
from node.routing.copies import CopySender, RoutedMessage
from node.rpc.call import HOLD_S, Deadline
from node.rpc.errors import THROTTLE_RETRY_MS, RequestRefused
from node.transactions.coordinators import Coordinators
from node.v1 import transactions_pb2 as own

HELD_BYTES_MAX = 64 << 20
_OVERHEAD_BYTES = 512
_RETRY_S = 0.1


class TransientCopies:
    """The commit may pass through another node, so the outcome may have to be asked for."""

    def __init__(self, coordinators: Coordinators, copies: CopySender, tasks: TaskGroup) -> None:
        self._coordinators = coordinators
        self._copies = copies
        self._tasks = tasks
        self._held: dict[tuple[int, int], list[RoutedMessage]] = {}
        self._watched: dict[tuple[int, int], None] = {}
        self._held_bytes = 0

    def check_room(self, messages: Sequence[RoutedMessage]) -> None:
        if messages and self._held_bytes and self._held_bytes + _size(messages) > HELD_BYTES_MAX:
            text = "this node holds too many messages of open transactions for exclusive queues"
            raise RequestRefused("THROTTLED", text, retry_after_ms=THROTTLE_RETRY_MS)

    def hold(self, transaction: own.CoordinatedTransaction, messages: list[RoutedMessage]) -> None:
        if messages:
            self._held.setdefault(_key(transaction), []).extend(messages)
            self._held_bytes += _size(messages)

    def watch(self, transaction: own.CoordinatedTransaction, step: own.CoordinatorCommand) -> None:
        """Releases the transaction's messages when it ends, which `step` has not seen."""
        if _key(transaction) in self._held and _key(transaction) not in self._watched:
            self._watched[_key(transaction)] = None
            ask = own.CoordinatorCommand(
                key=step.key, client=step.client, await_outcome=own.AwaitOutcome()
            )
            self._tasks.start(self._watch(transaction, ask), name="transient copies")

    async def release(self, transaction: own.CoordinatedTransaction, *, is_committed: bool) -> None:
        messages = self._held.pop(_key(transaction), [])
        self._held_bytes -= _size(messages)
        if messages and is_committed:
            with suppress(RequestRefused):  # Such queues promise nothing when their node fails.
                await self._copies.store(messages, Deadline(HOLD_S))

    async def _watch(
        self, transaction: own.CoordinatedTransaction, ask: own.CoordinatorCommand
    ) -> None:
        while _key(transaction) in self._held:
            try:
                reply = await self._coordinators.ask(ask, Deadline(HOLD_S))
            except RequestRefused as refused:
                if refused.error.retriable:
                    await asyncio.sleep(_RETRY_S)
                    continue
                reply = own.CoordinatorReply()
            await self.release(transaction, is_committed=reply.transaction.state in rows.COMMITS)
        del self._watched[_key(transaction)]


def _key(transaction: own.CoordinatedTransaction) -> tuple[int, int]:
    return transaction.producer_id, transaction.number


def _size(messages: Sequence[RoutedMessage]) -> int:
    return sum(len(message.data) + _OVERHEAD_BYTES for message in messages)
