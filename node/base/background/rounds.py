"""Lets concurrent callers share a request, and gives each its own result."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer

# Callers are grouped by the period in which they arrive. Each period has its own calls of `serve`,
# so a call that gets no answer does not hold up the callers of later periods.
_PERIOD_S = 0.1

# An item and its answer. The answer holds one result, or is `_NOT_SERVED`. None could be a result.
type _Caller[T, R] = tuple[T, "asyncio.Future[Sequence[R]]"]
_NOT_SERVED = ()


class SharedRounds[T, R]:
    """Passes the items that arrive during one call of `serve` to the next call.

    `serve` returns a result for each item, or raises an error for all of them. It begins only after
    its items were submitted. Without `tasks`, or once they end, each caller calls it alone.
    """

    def __init__(
        self,
        tasks: TaskGroup | None,
        name: str,
        serve: Callable[[Sequence[T]], Awaitable[Sequence[R]]],
        *,
        items_max: int = 1 << 30,
    ) -> None:
        self._serve = serve
        self._items_max = items_max
        self._waiting: Coalescer[int, _Caller[T, R]] | None = (
            None if tasks is None else Coalescer(tasks, name, self._serve_next, _abandon)
        )

    async def ask(self, item: T) -> R:
        loop = asyncio.get_running_loop()
        results: Sequence[R] = _NOT_SERVED
        if self._waiting is not None:
            future: asyncio.Future[Sequence[R]] = loop.create_future()
            period = int(loop.time() / _PERIOD_S)
            try:
                self._waiting[period].append((item, future))
            except TaskGroupClosing:
                future.set_result(_NOT_SERVED)
            results = await future
        if not results:
            results = await self._serve((item,))
        return results[0]

    async def _serve_next(self, _period: int, waiting: deque[_Caller[T, R]]) -> None:
        taken = (waiting.popleft() for _ in range(min(len(waiting), self._items_max)))
        callers = [(item, future) for item, future in taken if not future.done()]
        if not callers:
            return
        try:
            results = await self._serve([item for item, _ in callers])
            for (_, future), result in zip(callers, results, strict=True):
                if not future.done():
                    future.set_result((result,))
        except Exception as error:  # The callers raise it.
            for _, future in callers:
                if not future.done():
                    future.set_exception(error)
        finally:
            for caller in callers:
                _abandon(caller)


def _abandon[T, R](caller: _Caller[T, R]) -> None:
    """Answers with no result, which makes the caller call `serve` by itself."""
    _, future = caller
    if not future.done():
        future.set_result(_NOT_SERVED)
