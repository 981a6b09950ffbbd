"""Handles clients that are still open when their event loop ends, or the process exits or forks."""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
from collections.abc import AsyncGenerator
from concurrent.futures import wait
from typing import Protocol
from weakref import WeakSet

from quorumq.connection import Connection
from quorumq.producer import EXIT_FLUSH_TIMEOUT_S


class GuardedClient(Protocol):
    """The parts of Client that a guard uses."""

    connection: Connection

    async def _flush_for_exit(self) -> None: ...
    def _warn_of_losses(self, cause: str) -> None: ...
    def _disown(self) -> None: ...
    async def _end(self, cause: str) -> None: ...


class ClientGuard:
    """Flushes a client that the program never closes, or logs what it could not flush.

    The connection keeps the guard alive, because a program may drop the client and keep only a
    producer. This reference cycle also keeps a forked child from freeing an inherited client."""

    def __init__(self, client: GuardedClient) -> None:
        self.client = client
        self.loop = asyncio.get_running_loop()
        self._is_loop_ending = False
        self._loop_hook = self._close_with_loop()
        client.connection.guard = self

    async def start(self) -> None:
        """Registers the client with its event loop and with the process."""
        await anext(self._loop_hook)
        _guards.add(self)
        _register_with_multiprocessing()

    async def stop(self) -> None:
        """Unregisters a closed client, so that collecting it schedules nothing on the loop."""
        _guards.discard(self)
        if not self._is_loop_ending:
            await self._loop_hook.aclose()

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        """Relies on `asyncio.run` closing suspended generators: asyncio has no shutdown hook."""
        try:
            yield
        except GeneratorExit:
            connection = self.client.connection
            if not connection.closed:
                self._is_loop_ending = True
                try:
                    connection.reconnect("the event loop has cancelled all tasks")
                    await self.client._flush_for_exit()
                finally:
                    await self.client._end("the event loop ended before the client was closed")

    def __del__(self) -> None:
        if self.loop.is_closed() and not self.client.connection.closed:
            self.client._warn_of_losses("the event loop was closed before the client")


def _flush_at_exit() -> None:
    """Leaves the clients open, because later exit handlers may still use them."""
    guards = [guard for guard in _guards if not guard.client.connection.closed]
    try:
        flushes = [
            asyncio.run_coroutine_threadsafe(guard.client._flush_for_exit(), guard.loop)
            for guard in guards
            if guard.loop.is_running()  # in a daemon thread, as with the blocking client
        ]
        wait(flushes, timeout=EXIT_FLUSH_TIMEOUT_S + 1)
    finally:
        for guard in guards:
            guard.client._warn_of_losses("the program exited before the client was closed")


def _register_with_multiprocessing() -> None:
    """Covers multiprocessing's workers, which may end without running atexit handlers."""
    module = sys.modules.get("multiprocessing")
    if module is not None and module.parent_process() and os.getpid() not in _registered_workers:
        from multiprocessing.util import Finalize

        _registered_workers.add(os.getpid())
        Finalize(None, _flush_at_exit, exitpriority=0)


def _disown_all() -> None:
    for guard in _guards:
        guard.client._disown()


_guards: WeakSet[ClientGuard] = WeakSet()
_registered_workers: set[int] = set()  # process ids
# Exit handlers run in reverse order, so the program's own handlers can still send records.
atexit.register(_flush_at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
