"""A task group whose children are tracked, joined and cancelled in creation order.

asyncio.TaskGroup keeps its children in a set and cancels them in the set's order. That order
depends on memory addresses, so a simulation would not be reproducible from its seed.

Only this file creates tasks, so every task has an owner and every exception is handled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self

FailureReader = Callable[[str, BaseException], None]


class TaskGroupClosing(RuntimeError):
    """A task was not started because its group is shutting down."""


class TaskGroup:
    """Owns tasks until they end. It has two modes of handling their exceptions.

    Without `on_failure` it is a scope. The first failure cancels the other children and the body of
    `async with`, and is raised by the join. Later failures become notes on that exception.

    With `on_failure` it suits a long-lived owner that is not waiting in a join. The callback
    immediately receives the task's name and exception, and decides what to stop. The other children
    keep running.

    A cancelled child is not a failure. A group belongs to one event loop and is not thread-safe.
    """

    def __init__(self, name: str, *, on_failure: FailureReader | None = None) -> None:
        self.name = name
        self._on_failure = on_failure
        self._children: dict[asyncio.Task[Any], None] = {}  # in creation order
        self._failure: BaseException | None = None
        self._closed = False  # rejects new children
        self._cancelling = False
        self._idle: asyncio.Future[None] | None = None  # awaited by the joining task
        self._body: asyncio.Task[Any] | None = None
        self._body_cancelled = False

    def __len__(self) -> int:
        return len(self._children)

    def start[T](self, coro: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
        """Runs `coro` as a child. Raises TaskGroupClosing once the group is closing."""
        if self._closed or self._cancelling:
            coro.close()
            raise TaskGroupClosing(f"task group {self.name} is closing: {name} not started")
        loop = asyncio.get_running_loop()
        task = loop.create_task(coro, name=f"{self.name}/{name}")
        self._children[task] = None
        task.add_done_callback(self._ended)
        return task

    def cancel(self) -> None:
        """Cancels every child, oldest first, and rejects new ones."""
        self._cancelling = True
        for task in list(self._children):
            task.cancel()

    async def join(self) -> None:
        """Waits until every child has ended, and then raises the first unhandled failure.

        Children may still be started during the wait. If the join is cancelled, it cancels the
        children and waits for them before propagating the cancellation.
        """
        await self._drain()
        self._closed = True
        self._raise_failure()

    async def cancel_and_wait(self) -> None:
        """Cancels all children and waits for them. Raises the first failure, as `join` does."""
        assert asyncio.current_task() not in self._children, f"{self.name} would wait for itself"
        self.cancel()
        await self.join()

    async def __aenter__(self) -> Self:
        assert self._body is None, f"task group {self.name} entered twice"
        self._body = asyncio.current_task()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        body, self._body = self._body, None
        assert body is not None
        cancelled_by_us = False
        if self._body_cancelled:
            # Consume the cancellation that a failed child caused. An additional one from outside
            # must still propagate, as in asyncio.TaskGroup.
            cancelled_by_us = body.uncancel() == 0
        if kind is not None:
            self.cancel()
        await self._drain()
        self._closed = True
        if kind is not None and issubclass(kind, asyncio.CancelledError):
            if not cancelled_by_us:
                self._note_unraised(error)
                return
            self._raise_failure()
        if kind is None:
            self._raise_failure()
        else:
            self._note_unraised(error)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._children[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(task.get_name(), error)
        if not self._children and self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    def _failed(self, name: str, error: BaseException) -> None:
        if self._on_failure is not None:
            self._on_failure(name, error)
            return
        if self._failure is not None:
            self._failure.add_note(f"then {name} failed: {error!r}")
            return
        error.add_note(f"in task {name}")
        self._failure = error
        self.cancel()
        if self._body is not None and not self._body.done() and not self._body_cancelled:
            self._body_cancelled = True
            self._body.cancel()

    async def _drain(self) -> None:
        """Waits until there are no children. If cancelled, it cancels the children and raises the
        cancellation after they have ended."""
        cancelled: asyncio.CancelledError | None = None
        while self._children:
            self._idle = asyncio.get_running_loop().create_future()
            try:
                await self._idle
            except asyncio.CancelledError as error:
                cancelled = error
                self.cancel()
            finally:
                self._idle = None
        if cancelled is not None:
            self._note_unraised(cancelled)
            raise cancelled

    def _raise_failure(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def _note_unraised(self, carrier: BaseException | None) -> None:
        """Attaches an unraised failure as a note to another exception that is leaving the group."""
        failure, self._failure = self._failure, None
        if failure is not None and carrier is not None and failure is not carrier:
            carrier.add_note(f"task group {self.name} had failed before: {failure!r}")


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Returns the result of a future, which keeps running if the caller is cancelled.

    asyncio.shield logs an exception that arrives after the cancellation as an error. That does not
    suit a proposal, whose failure is an ordinary outcome of a change of leader.
    """
    if not future.done():
        await asyncio.wait([future])
    return future.result()
