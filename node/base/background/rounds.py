"""Lets concurrent callers share a request, and gives each its own result."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer

T = TypeVar("T")
R = TypeVar("R")

# A request that gets no answer holds up only the callers of the same period.
_PERIOD_S = 0.1

_Caller = tuple[T, "asyncio.Future[Sequence[R]]"]


class SharedRounds(Generic[T, R]):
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
        results: Sequence[R] = ()
        if self._waiting is not None:
            future: asyncio.Future[Sequence[R]] = loop.create_future()
            try:
                self._waiting[int(loop.time() / _PERIOD_S)].append((item, future))
            except TaskGroupClosing:
                future.set_result(())
            results = await future
        return (results or await self._serve((item,)))[0]

    async def _serve_next(self, _period: int, waiting: deque[_Caller[T, R]]) -> None:
        taken = (waiting.popleft() for _ in range(min(len(waiting), self._items_max)))
        if not (callers := [caller for caller in taken if not caller[1].done()]):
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


def _abandon(caller: _Caller[T, R]) -> None:
    """Answers with no result, which makes the caller call `serve` by itself."""
    if not caller[1].done():
        caller[1].set_result(())
