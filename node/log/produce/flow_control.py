"""Slows the publishers that take more than their share of a node that is short of CPU.

A publisher can keep megabytes in flight, whereas a consumer gets only its prefetch in each round
trip, and the publisher's load makes those longer. Flow control therefore limits what a publisher
has unanswered. It delays no answer, so a publisher that awaits each one is never slowed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from math import exp2, inf

from cluster.interfaces import Load
from cluster.load import PERIOD_S
from node.base.counters import NodeCounters
from node.store.metadata.partition_router import PartitionRouter

# A message, or a client's own batch, costs about as much CPU time as this many further bytes.
REQUEST_BYTES = 4 << 10
WINDOW_BYTES_MIN = 512 << 10  # Smaller batches would cost publishers more than consumers gain.
# Deliveries below this part of a publisher's rate take too little of a node to compete for it.
_NEGLIGIBLE_SHARE = 0.01


class FlowControl:
    """Determines the fair share of this node's publishers. `load_of` takes a node id."""

    def __init__(
        self, router: PartitionRouter, load_of: Callable[[int], Load], counters: NodeCounters
    ) -> None:
        self.counters = counters
        self._router = router
        self._load_of = load_of
        self._now = asyncio.get_running_loop().time
        # Each publisher above the minimum window asks for its share once per period.
        self._period_ends_at = 0.0
        self._publishers = 0
        self._publishers_before = 0

    def leaders(self, group_ids: Iterable[int]) -> Iterator[int]:
        """Yields the node that leads each of the partitions, if it is known."""
        for group_id in group_ids:
            if (leadership := self._router.leadership(group_id)) is not None:
                yield leadership[0]

    def fair_share_per_s(self, path: Iterable[int], sent_per_s: float) -> float:
        """Returns the messages per second that a publisher may send through this node and those of
        `path`. It is infinite unless one is short of CPU, and deliveries compete for that."""
        publishers = self._count_publisher()
        loads = [self._load_of(node_id) for node_id in {self._router.node_id, *path}]
        if not any(load.is_short_of_cpu for load in loads):
            return inf
        delivered_per_s = sum(load.delivered_per_s for load in loads)
        if delivered_per_s <= _NEGLIGIBLE_SHARE * sent_per_s:
            return inf
        return delivered_per_s / (publishers + sum(load.backlogs for load in loads))

    def _count_publisher(self) -> int:
        """Counts the caller, and returns how many publishers have recently asked."""
        now = self._now()
        if now >= self._period_ends_at:
            is_consecutive = now < self._period_ends_at + PERIOD_S
            self._publishers_before = self._publishers if is_consecutive else 0
            self._publishers = 0
            self._period_ends_at = now + PERIOD_S
        self._publishers += 1
        return max(self._publishers, self._publishers_before)


@dataclass(slots=True, eq=False)
class PublishWindow:
    """Limits the size of one publisher's unanswered requests, each with REQUEST_BYTES added.

    In each period, the limit moves toward the size at which the publisher sends its fair share, by
    a factor of up to two. `sent` returns a running count of the messages that count toward it.
    """

    _flow: FlowControl
    _sent: Callable[[], int]
    limit_bytes: float = inf
    _is_shrinking: bool = False  # The limit has fallen below what was unanswered.
    _began_at: float = -inf  # of the period
    _sent_before: int = 0
    _peak_bytes: int = 0  # the most that has been unanswered in the period

    def admits(self, unanswered_bytes: int) -> bool:
        """Returns whether another request may start. If not, ask again after the next answer."""
        if unanswered_bytes < self.limit_bytes:
            return True
        self._flow.counters.delayed_confirmations += 1
        return False

    def adjust(self, unanswered_bytes: int, path: Callable[[], Iterable[int]]) -> None:
        """Follows the start of a request. `path` returns the nodes that store its messages."""
        if unanswered_bytes < WINDOW_BYTES_MIN:
            return
        if self._is_shrinking:  # Waiting for the excess would be taken for a low rate.
            self._is_shrinking = False
            self._begin_period()
        self._peak_bytes = max(self._peak_bytes, unanswered_bytes)
        period_s = asyncio.get_running_loop().time() - self._began_at
        if period_s >= PERIOD_S:
            limit_bytes = self._next_limit(period_s, path())
            self._is_shrinking = limit_bytes < min(self.limit_bytes, unanswered_bytes)
            self.limit_bytes = limit_bytes
            self._begin_period()

    def _next_limit(self, period_s: float, path: Iterable[int]) -> float:
        sent_per_s = (self._sent() - self._sent_before) / period_s
        share_per_s = self._flow.fair_share_per_s(path, sent_per_s)
        factor = share_per_s / sent_per_s if sent_per_s > 0 else inf
        step = exp2(min(period_s / PERIOD_S, 32))  # After a long idle time, it would overflow.
        if factor >= 1:
            return min(factor, step) * self.limit_bytes
        used_bytes = min(self.limit_bytes, self._peak_bytes)
        return max(WINDOW_BYTES_MIN, max(factor, 1 / step) * used_bytes)

    def _begin_period(self) -> None:
        self._began_at = asyncio.get_running_loop().time()
        self._sent_before = self._sent()
        self._peak_bytes = 0
