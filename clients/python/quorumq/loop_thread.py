"""From any thread to an event loop that has one of its own, and back: for blocking.py."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial, update_wrapper, wraps
from typing import Any, Concatenate, Self

from quorumq.errors import Closed
from quorumq.forking import inherited_error

_END_S = 1.0
# By process id, because a child may inherit a lock that another thread holds.
_reopen_locks: dict[int, threading.RLock] = {}


class LoopThread:
    """An event loop that runs until `close`."""

    def __init__(self) -> None:
        self.is_closed = False
        self._pid = os.getpid()
        # Else a call could reach the loop behind the last ones that it carries out, and wait for
        # ever. A signal handler may come in between.
        self._lock = threading.RLock()
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(report_error)
        self._thread = threading.Thread(target=self.loop.run_forever, name="quorumq", daemon=True)
        self._thread.start()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child, in which the thread does not exist."""
        return self._pid != os.getpid()

    def run[R](
        self, coroutine: Coroutine[Any, Any, R], *, stop: Callable[[], object] | None = None
    ) -> R:
        """Its result. If the caller is interrupted, it is cancelled. With `stop` that is called
        first, to let it come to its end, and only another interrupt cancels it. Raises Closed;
        RuntimeError where the loop runs, which would wait for itself."""
        if self.is_inherited and not self.is_closed:
            coroutine.close()
            raise inherited_error()
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise RuntimeError("on_assigned and on_revoked can not use the client: it calls them")
        future = None
        try:
            future = self._submit(coroutine)
            return future.result()
        except CancelledError:
            if self.is_closed:
                raise Closed("the client was closed meanwhile") from None
            raise
        except BaseException:
            if self.is_closed or (future is not None and future.done()):
                raise
            # An interrupt within `_submit` leaves no future, although the coroutine may be running.
            try:
                if stop is not None:
                    stop()
                    ending: Future[Any] = future or self._submit(_join(coroutine))
                    ending.result()
            finally:
                self.tell(_cancel, coroutine)
            raise

    def _submit[R](self, coroutine: Coroutine[Any, Any, R]) -> Future[R]:
        with self._lock:
            if self.is_closed:
                coroutine.close()
                raise Closed("the client is closed")
            return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def call[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Its result, from where the loop runs. That may be here: to wait would take for ever."""
        if threading.current_thread() is self._thread:
            return function(*args, **kwargs)

        async def called() -> R:
            return function(*args, **kwargs)

        return self.run(called())

    def tell[**P](
        self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Call it where the loop runs, without waiting. After `close` there is nothing to tell."""
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(partial(function, *args, **kwargs))

    def close(self) -> None:
        """What other threads wait for comes to its end: for them nobody else would end it."""
        if self.is_inherited:
            self.is_closed = True
            return
        with self._lock:
            if self.is_closed:
                return
            self.is_closed = True
            ending = asyncio.run_coroutine_threadsafe(_end_others(), self.loop)
        ending.result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


def report_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # All loops of a process share gRPC's poller. When a call that another loop cancelled completes
    # after that loop has closed, the poller raises here, although nothing awaits the call.
    is_poller = "PollerCompletionQueue" in context["message"]
    if not (is_poller and str(context.get("exception")) == "Event loop is closed"):
        loop.default_exception_handler(context)


def _task_of(coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[object] | None:
    """Returns the task of the coroutine, or None if it has ended or was never submitted."""
    return next((task for task in asyncio.all_tasks() if task.get_coro() is coroutine), None)


async def _join(coroutine: Coroutine[Any, Any, object]) -> None:
    if task := _task_of(coroutine):
        await task


def _cancel(coroutine: Coroutine[Any, Any, object]) -> None:
    if task := _task_of(coroutine):
        task.cancel()
    else:
        coroutine.close()


async def _end_others() -> None:
    """Most end by themselves, since their client is closed."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    if others:
        _, late = await asyncio.wait(others, timeout=_END_S)
        for task in late:
            task.cancel()
        await asyncio.gather(*late, return_exceptions=True)


class Blocking[A]:
    """Stands for an object of the asyncio library, `there`."""

    def __init__(self, there: A, thread: LoopThread) -> None:
        self._there = there
        self._thread = thread
        self._reopen: Callable[[], Blocking[A]] | None = None  # creates a forked child's own copy

    def _own_thread(self) -> LoopThread:
        """Returns the thread to call. In a forked child, first reopens the object if possible."""
        if self._reopen is not None and self._thread.is_inherited:
            with _reopen_locks.setdefault(os.getpid(), threading.RLock()):
                if self._can_reopen():
                    fresh = self._reopen()
                    self._there, self._thread = fresh._there, fresh._thread
        return self._thread

    def _can_reopen(self) -> bool:
        return self._reopen is not None and self._thread.is_inherited and not self._thread.is_closed

    def _created_by(self, create: Callable[[], Self]) -> None:
        """Receives the call that created this object. Subclasses may repeat it after a fork."""


def waiting[A, **P, R](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Blocking[A], P], R]:
    """The same, waited for."""

    @wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._own_thread().run(method(self._there, *args, **kwargs))

    return call


def starting[W: Blocking[Any]](
    method: Callable[[Any], Coroutine[Any, Any, object]],
) -> Callable[[W], W]:
    """Waits for a method that returns its own object, and returns the blocking object instead."""

    def call(self: W, /) -> W:
        self._own_thread().run(method(self._there))
        return self

    update_wrapper(call, method)
    return call


def closing[A, **P](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, object]],
) -> Callable[Concatenate[Blocking[A], P], None]:
    """The same, waited for. Nothing if the client is closed, which has closed it too."""

    @wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> None:
        if self._thread.is_inherited:
            self._reopen = None
            return
        try:
            self._thread.run(method(self._there, *args, **kwargs))
        except Closed:
            if not self._thread.is_closed:
                raise

    return call


def calling[A, **P, R](
    method: Callable[Concatenate[A, P], R],
) -> Callable[Concatenate[Blocking[A], P], R]:
    """The same, where the loop runs."""

    @wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._own_thread().call(method, self._there, *args, **kwargs)

    return call


def overridable[A, **P, R](
    method: Callable[Concatenate[A, P], R],
) -> Callable[Concatenate[Blocking[A], P], R]:
    """Like `calling`, for a method that a subclass may override."""

    @wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        bound: Callable[P, R] = getattr(self._there, method.__name__)
        return self._own_thread().call(bound, *args, **kwargs)

    return call


def making[A, **P, B, W: Blocking[Any]](
    method: Callable[Concatenate[A, P], B], kind: Callable[[B, LoopThread], W]
) -> Callable[Concatenate[Blocking[A], P], W]:
    """What it makes, as a `kind`."""

    @wraps(method)
    def make(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> W:
        thread = self._own_thread()
        made = kind(thread.call(method, self._there, *args, **kwargs), thread)
        made._created_by(lambda: make(self, *args, **kwargs))
        return made

    return make


def iterating[A, **P, R](
    method: Callable[Concatenate[A, P], AsyncIterator[R]],
) -> Callable[Concatenate[Blocking[A], P], Iterator[R]]:
    @wraps(method)
    def iterate(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        async def following() -> list[R]:
            try:
                return [await anext(there)]
            except StopAsyncIteration:
                return []

        thread = self._own_thread()
        there = method(self._there, *args, **kwargs)
        while found := thread.run(following()):
            yield from found

    return iterate
