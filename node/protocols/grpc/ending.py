"""How a node ends a call whose client does not read.

gRPC has no way to do so: a status waits behind the data that the client does not take, and so does
all their memory. But a call is reset when nobody refers to it any more. Two tasks of grpc.aio do:
the one that runs the handler, and the one that started it and waits for the client's end. (And
the server refers to the latest call, until another one comes.)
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
    """From now on it is known which task started the handler of a gRPC call."""
    loop.set_task_factory(_new_task)  # type: ignore[arg-type] # its stub asks for other generics


def end_call(handler: Task) -> None:
    """Its client sees CANCELLED, after what it was sent before. Nobody may keep `handler`: a task
    that has ended still refers to its call."""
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
