"""Runs a blocking client library beside the event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from threading import Thread

CLOSE_TIMEOUT_S = 20.0

_log = logging.getLogger(__name__)


class ClientThread:
    """Runs the blocking calls of one client. It inherits the network namespace of its creator.

    librdkafka can block forever while it closes a client. The thread is therefore a daemon, unlike
    those of an executor, which the interpreter waits for when it exits.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        Thread(target=self._serve, name="client", daemon=True).start()

    async def call[T](self, function: Callable[[], T]) -> T:
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()
        self._calls.put(partial(_complete, result, function))
        return await asyncio.wrap_future(result)

    async def close(
        self, last_call: Callable[[], object], *, timeout_s: float = CLOSE_TIMEOUT_S
    ) -> None:
        """Ends the thread after `last_call`, or abandons it if that does not return in time."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.call(last_call)
        except TimeoutError:
            _log.warning("%r did not return in %g s and is abandoned", last_call, timeout_s)
        finally:
            self._calls.put(None)

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            call()


def _complete[T](result: Future[T], function: Callable[[], T]) -> None:
    try:
        result.set_result(function())
    except Exception as error:
        result.set_exception(error)
