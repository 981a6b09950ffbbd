"""Makes the departure of an auto-delete queue's last consumer wait for the deletion."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from node.consume.push.replicated import ReplicatedSource
from node.consume.push.source import PushReceiver
from node.rpc.errors import RequestRefused


class AutoDeleteSource:
    """Implements `MessageSource` for one consumer.

    The queue's leader would delete the queue on its next tick. By then a client whose cancellation
    was confirmed may have declared the queue or its exchange again, so `flush` calls `review`.
    """

    def __init__(self, source: ReplicatedSource, review: Callable[[], Awaitable[object]]) -> None:
        self.attach = source.attach
        self.wake = source.wake
        self.take = source.take
        self.count_ready = source.count_ready
        self.settle = source.settle
        self._source = source
        self._review = review
        self._was_last = False  # on this node

    def detach(self, receiver: PushReceiver) -> None:
        self._source.detach(receiver)
        self._was_last = not self._source.roster.count

    async def flush(self) -> None:
        await self._source.flush()
        if self._was_last:
            self._was_last = False
            with suppress(RequestRefused):  # The next leader deletes the queue.
                await self._review()
