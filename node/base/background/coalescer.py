"""Combines the items that arrive during one request into the next request."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice

from cluster.tasks import TaskGroup


class Coalescer[K, T](dict[K, deque[T]]):
    """Maps each destination to its waiting items, and keeps one request per destination in flight.

    `coalescer[key].append(item)` submits an item. As in a defaultdict, the lookup creates a missing
    queue; it also starts the queue's task, or raises TaskGroupClosing. The task calls `send` until
    the queue is empty, and then deletes it. Each call removes one batch from the queue and sends
    it. If the task is interrupted, `abandon` receives each item that is left.

    The owner limits the backlog, because it decides whether to block, refuse or drop an item.
    """

    def __init__(
        self,
        tasks: TaskGroup,
        name: str,
        send: Callable[[K, deque[T]], Awaitable[None]],
        abandon: Callable[[T], None] = lambda _item: None,
    ) -> None:
        self._tasks = tasks
        self._name = name
        self._send = send
        self._abandon = abandon

    def __missing__(self, key: K) -> deque[T]:
        waiting: deque[T] = deque()
        self._tasks.start(self._drain(key, waiting), name=self._name)
        self[key] = waiting
        return waiting

    async def _drain(self, key: K, waiting: deque[T]) -> None:
        try:
            while waiting:
                await self._send(key, waiting)
        finally:
            del self[key]
            for item in waiting:
                self._abandon(item)


def batch_length(sizes: Iterable[int], count_max: int, bytes_max: int) -> int:
    """Returns how many leading items fit into one batch. The first always fits."""
    count = 0
    for size in islice(sizes, count_max):
        bytes_max -= size
        if count and bytes_max < 0:
            break
        count += 1
    return count
