"""Holds the send queues of a node, and limits the memory of the batches in them.

A request must fit three budgets: that of the node, its user's share of it, and that of each
partition that it reaches. The last keeps a partition without a leader from blocking the others.
"""

from __future__ import annotations

import asyncio

from cluster.api import RandomSource
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import THROTTLE_RETRY_MS, RequestRefused
from node.base.shares import Slots
from node.log.produce.batch import ProducedBatch
from node.log.produce.budget import ALARMED_BYTES_MAX, Budget
from node.log.produce.keyed_requests import KeyedRequests, KeyedShares
from node.log.produce.send_context import SendContext
from node.log.produce.send_queue import SendQueue


class SendQueues:
    """Has a queue for each partition that was recently produced to.

    `add` charges a request to `budget` and `shares`. The `finished` callback of its batches must
    call `release`.
    """

    def __init__(self, node: SendContext, random: RandomSource, bytes_max: int) -> None:
        self.budget = Budget(bytes_max=bytes_max)
        self.gate = node.memory_gate
        self.shares = Slots("inflight_bytes_max", bytes_max, retry_s=THROTTLE_RETRY_MS / 1000)
        self.keyed = KeyedRequests(node.router, random, self._send)
        self._node = node
        self._queues: dict[int, SendQueue] = {}  # by Raft group
        self._is_stopping = False
        node.router.watch_leaders(self._leadership_changed, self._queues.keys)

    @property
    def waiting(self) -> int:
        """Returns the number of batches that wait for a leader or for capacity."""
        return sum(queue.waiting for queue in self._queues.values())

    # --- the requests of clients -----------------------------------------------------------------

    def full_budget(
        self, batches: list[ProducedBatch], size: int, user: str, *, is_accepted: bool = False
    ) -> Budget | Slots | None:
        """Returns a budget that the request exceeds, if any. Raises RequestRefused at shutdown.

        With `is_accepted`, the request passes the gate, because storing it frees its memory.
        """
        if self._is_stopping:
            raise draining()
        # `propose_batch` refuses a forwarded batch instead, so that it waits on the other node.
        if self.gate.is_closed and not (is_accepted or any(one.leader_term for one in batches)):
            return self.gate
        if user and not self.shares.fits(user, size):
            return self.shares
        if not self.budget.fits(size):
            return self.budget
        is_alarmed = self._node.counters.memory_alarm_now
        for batch in batches:
            queue = self._queues.get(batch.group_id)
            if queue is None:
                continue
            if not queue.budget.fits(batch.size):
                return queue.budget
            if is_alarmed and queue.budget.bytes > ALARMED_BYTES_MAX:
                return queue.budget
        return None

    async def wait_for_room(
        self,
        batches: list[ProducedBatch],
        size: int,
        until: float,
        user: str = "",
        *,
        is_accepted: bool = False,
    ) -> None:
        """Waits until the request fits. Raises RequestRefused THROTTLED at the time `until`."""
        while (full := self.full_budget(batches, size, user, is_accepted=is_accepted)) is not None:
            try:
                async with asyncio.timeout_at(until):
                    with self.gate.waiting(size):
                        await full.given()
            except TimeoutError:
                raise self.throttled(full, user) from None

    def throttled(self, full: Budget | Slots, user: str) -> RequestRefused:
        """Counts a request that does not fit, and returns its error."""
        self._node.counters.throttled_requests += 1
        if full is self.shares:
            return self.shares.refusal(user)
        if full is self.gate:
            return no_room("this node is at its memory_limit")
        return no_room("this node holds as many unanswered bytes as it may")

    def add(
        self, batches: list[ProducedBatch], size: int, user: str = "", *, answer_by: float
    ) -> None:
        """Charges a request of `size` bytes, and queues its batches."""
        if user:
            self.shares.add(user, size)
        self.budget.take(size)
        if isinstance(batches, KeyedShares):
            self.keyed.track(batches, answer_by)
        for batch in batches:
            batch.answer_by = answer_by
            self._send(batch)

    def release(self, size: int, user: str = "") -> None:
        self.budget.give(size)
        if user:
            self.shares.give(user, size)

    def drop(self, batches: list[ProducedBatch]) -> None:
        """Withdraws the unsent batches of a caller that has left."""
        for batch in batches:
            queue = self._queues.get(batch.group_id)
            if queue is not None:
                queue.drop(batch)

    # --- batches that this node has built --------------------------------------------------------

    def has_room(self, group_id: int, size: int) -> bool:
        """Returns whether a batch of this size would be queued at once."""
        queue = self._queues.get(group_id)
        fits = self.budget.fits(size) and (queue is None or queue.budget.fits(size))
        return fits and not self._is_stopping

    def expire(self, batch: ProducedBatch) -> None:
        """Moves the deadline of a queued batch to now."""
        if (queue := self._queues.get(batch.group_id)) is not None:
            queue.expire(batch)

    # --- the lifetime of the queues --------------------------------------------------------------

    def _send(self, batch: ProducedBatch) -> None:
        queue = self._queues.get(batch.group_id)
        if queue is None:
            queue = SendQueue(batch.group_id, self._node, self._remove_idle)
            self._queues[batch.group_id] = queue
        queue.add(batch)

    def _remove_idle(self, queue: SendQueue) -> None:
        if self._queues.get(queue.group_id) is queue:
            del self._queues[queue.group_id]

    def _leadership_changed(self, group_id: int) -> None:
        queue = self._queues.get(group_id)
        if queue is not None:
            # The caller is in the middle of a Raft turn, which a proposal must not reenter.
            asyncio.get_running_loop().call_soon(queue.leadership_changed)

    async def stop(self, *, within_s: float) -> None:
        """Refuses new batches, waits up to `within_s` for accepted ones, and fails the rest."""
        self._is_stopping = True
        await wait_at_most(within_s, self.budget.empty())
        self.keyed.stop(draining())
        for queue in list(self._queues.values()):
            queue.refuse_all(draining())

    def halt(self) -> None:
        """Sends nothing more, even if the storage has failed and `stop` could not finish."""
        for queue in self._queues.values():
            queue.halt()


def no_room(text: str = "this node holds too many unanswered messages") -> RequestRefused:
    return RequestRefused("THROTTLED", text, retry_after_ms=THROTTLE_RETRY_MS)


def draining() -> RequestRefused:
    return RequestRefused("NODE_DRAINING", "the node is shutting down")
