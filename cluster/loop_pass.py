"""Moves the messages of all queues to their sockets in one callback of the event loop.

With `call_soon`, each stage of a delivery would wait for another iteration of the loop, and thus
for all the input that a busy node reads in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum
from weakref import WeakValueDictionary


class Stage(IntEnum):
    """The stages of a pass, in their order."""

    LEASE = 0  # Queue leaders assign records to sessions.
    SEND = 1  # Their links send the records to the consumers' nodes.
    DELIVER = 2  # Those nodes hand them to consumers, and send settlements.
    PUBLISH = 3  # Publishers submit their batches.
    WRITE = 4  # Each connection writes what all stages have produced.


class LoopPass:
    """Runs the callbacks of each stage once per iteration of the event loop.

    A callback that is added to a later stage runs in the same pass. Any other waits for the next
    iteration, so that work which keeps adding itself cannot block the loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._due: list[list[Callable[[], object]]] = [[] for _ in Stage]
        self._is_scheduled = False

    def add(self, stage: Stage, callback: Callable[[], object]) -> None:
        self._due[stage].append(callback)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        for stage, callbacks in enumerate(self._due):
            if not callbacks:
                continue
            self._due[stage] = []
            for callback in callbacks:
                try:
                    callback()
                except Exception as error:  # One queue's failure must not strand the others.
                    context = {"message": f"Exception in callback {callback!r}", "exception": error}
                    self._loop.call_exception_handler(context)
        self._is_scheduled = any(self._due)
        if self._is_scheduled:
            self._loop.call_soon(self._run)


# The key is the loop's id, because a loop would keep its pass alive through its timers.
_passes: WeakValueDictionary[int, LoopPass] = WeakValueDictionary()


def running_pass() -> LoopPass:
    """Returns the pass of the running event loop."""
    loop = asyncio.get_running_loop()
    return _passes.get(id(loop)) or _passes.setdefault(id(loop), LoopPass(loop))
