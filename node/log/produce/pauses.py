"""Slows the publishers of a topic by delaying their confirmations.

A partition's leader asks for a pause in its answer to a batch (delivery/queue/flow_control.py).
The publisher's node applies it, after the batch is stored. A pause therefore occupies no link or
budget that other publishers share, and cannot make a batch fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from math import ceil, inf
from typing import TypeVar

from node.base.counters import NodeCounters
from node.store.metadata.topics.model import Topic

T = TypeVar("T")

# By group id, and queue, selector or reader: takes the number of appended records, returns a pause.
LaggingQueues = dict[int, dict[Hashable, Callable[[int], float]]]

# Messages that stay in memory have no topic. Their pauses have any other key, such as a token.
Paused = Topic | Hashable

_SLOWED_S = 1.0  # A topic counts as slowed for this long after a pause, since more will follow.


class PublisherPauses:
    """Holds the pauses of one node. Both tables are usually empty, so callers test them first."""

    def __init__(self, lagging: LaggingQueues, counters: NodeCounters) -> None:
        self.lagging = lagging  # the queues that this node leads
        # By topic number or other key: the loop time at which its pause ends.
        self.slowed: dict[Hashable, float] = {}
        self._counters = counters
        self._loop = asyncio.get_running_loop()
        self._delayed: dict[Callable[[], None], asyncio.Handle] = {}
        self._is_stopped = False

    def charge(self, group_id: int, records: int) -> int:
        """Counts an append to a partition in `lagging`, and returns the pause in milliseconds."""
        return ceil(1000 * max(charge(records) for charge in self.lagging[group_id].values()))

    def begin(self, key: Hashable, pause_ms: int) -> None:
        if key not in self.slowed:
            self._loop.call_later(_SLOWED_S, self._forget, key)
        ends_at = self._loop.time() + pause_ms / 1000
        self.slowed[key] = max(ends_at, self.slowed.get(key, 0.0))

    def _forget(self, key: Hashable) -> None:
        if self.slowed[key] + _SLOWED_S > self._loop.time():
            self._loop.call_later(_SLOWED_S, self._forget, key)
        else:
            del self.slowed[key]

    def slows(self, topics: Iterable[Paused]) -> bool:
        return any(_key_of(topic) in self.slowed for topic in topics)

    def delay(
        self, topics: Iterable[Paused], answer_by: float, answer: Callable[[T], None], result: T
    ) -> None:
        """Answers when the topics' pauses have ended, or halfway to the caller's deadline."""
        now = self._loop.time()
        ends_at = max((self.slowed.get(_key_of(topic), now) for topic in topics), default=now)
        delay_s = min(ends_at - now, (answer_by - now) / 2)
        if delay_s <= 0 or self._is_stopped:
            answer(result)
            return
        self._counters.delayed_confirmations += 1
        confirm = partial(answer, result)
        self._delayed[confirm] = self._loop.call_later(delay_s, self._confirm, confirm)

    async def wait(self, topics: Iterable[Paused], answer_by: float = inf) -> None:
        """Returns when `delay` would answer."""
        ended = asyncio.Event()
        self.delay(topics, answer_by, asyncio.Event.set, ended)
        await ended.wait()

    def _confirm(self, confirm: Callable[[], None]) -> None:
        self._delayed.pop(confirm).cancel()
        confirm()

    def stop(self) -> None:
        """Sends all confirmations without delay, because the node is closing its connections."""
        self._is_stopped = True
        for confirm in list(self._delayed):
            self._confirm(confirm)


def _key_of(paused: Paused) -> Hashable:
    return paused.number if isinstance(paused, Topic) else paused
