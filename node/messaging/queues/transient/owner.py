"""Ties transient queues to the client connection that declared them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from node.base.rpc.errors import RequestRefused
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.transient.host import Ending
from node.messaging.queues.transient.memory_queue import InMemoryQueue


class QueueLocked(RequestRefused):
    """Reports that a queue cannot be used exclusively, or that another connection does so."""

    def __init__(self, name: str) -> None:
        super().__init__("OPERATION_CONFLICT", f"cannot obtain exclusive access to queue {name}")


class QueueOwner:
    """Represents one connection. If the cluster takes this node for dead and deletes one of the
    connection's queues, `on_lost` gets an explanation, and the connection should close.

    A client that fails over keeps its `claimant`, if it has one. Its new connection then takes
    the names of the earlier one, whose queues are lost in the same way.

    `count_held` returns how many unacknowledged messages of a queue the connection has.
    """

    def __init__(
        self, on_lost: Callable[[str], None], await_removals: Callable[[], Awaitable[None]]
    ) -> None:
        self.on_lost = on_lost
        self.claimant = b""
        self.count_held: Callable[[QueueHandle], int] = lambda _queue: 0
        self.queues: dict[InMemoryQueue, None] = {}
        self.is_closed = False
        self._await_removals = await_removals
        self._had_names = False

    def close(self) -> None:
        """Deletes the owner's queues. Their names leave the catalog in the background."""
        self.is_closed = True
        for queue in list(self.queues):
            self._had_names |= not queue.target.is_mailbox
            queue.close(Ending.CONNECTION_CLOSED)

    async def released(self) -> None:
        """Waits briefly until no node routes to the queues that `close` deleted."""
        if self._had_names:
            await self._await_removals()
