"""Ends a gRPC call whose client has stopped reading.

gRPC offers no way to do so, because a status waits behind the unread data. It does reset a call to
which nothing refers any more. Two tasks of grpc.aio hold a reference: the handler's, and its
*starter*, which waits for the client's end. This module cancels both. The server also refers to its
latest call until another one arrives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any
from weakref import WeakKeyDictionary, ref

_HANDLER = "_handle_exceptions"  # the coroutine of grpc.aio in which a call's handler runs

Task = asyncio.Task[Any]
_starters: WeakKeyDictionary[Task, ref[Task]] = WeakKeyDictionary()


def note_starters(loop: asyncio.AbstractEventLoop) -> None:
    """Installs a task factory that records the starter of each handler."""
    loop.set_task_factory(_new_task)


def end_call(handler: Task) -> None:
    """Makes the client see CANCELLED after the data sent so far. The caller must not keep
    `handler`, because a finished task still refers to its call."""
    handler.cancel()
    starter = _starters.get(handler)
    task = starter() if starter is not None else None
    if task is not None:
        task.cancel()


def _new_task(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
) -> Task:
    task = asyncio.Task(coroutine, loop=loop, **options)
    if getattr(coroutine, "__name__", "") == _HANDLER:
        starter = asyncio.current_task(loop)
        if starter is not None:
            _starters[task] = ref(starter)
    return task
