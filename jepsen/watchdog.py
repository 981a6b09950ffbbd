"""Ends a run that hangs, and shows where it was waiting."""

from __future__ import annotations

import asyncio
import faulthandler
import sys
from collections import Counter
from collections.abc import Awaitable, Mapping
from typing import Any

from jepsen.cluster import NodeFailed
from jepsen.workloads.workload import together

_GRACE_S = 5.0


def limit_process(seconds: float) -> None:
    """Prints the tasks and threads after `seconds`, and ends the process with exit code 1.

    This works even if the event loop is blocked or has ended. The nodes end with the process, and
    the next run removes their namespaces.
    """
    asyncio.get_running_loop().call_later(max(0.0, seconds - _GRACE_S), print_tasks)
    faulthandler.dump_traceback_later(seconds, exit=True)


async def require_progress(starts: Mapping[str, Awaitable[None]], *, within_s: float) -> None:
    """Waits for each workload to start working. Raises NodeFailed with those that are late."""
    waiting = list(starts)

    async def wait_for(name: str) -> None:
        await starts[name]
        waiting.remove(name)

    try:
        async with asyncio.timeout(within_s):
            await together(*map(wait_for, starts))
    except TimeoutError:
        print_tasks()
        raise NodeFailed(
            f"{', '.join(waiting)} made too little progress in {within_s:g} s without faults"
        ) from None


def print_tasks() -> None:
    stacks = Counter(_stack_of(task.get_coro()) for task in asyncio.all_tasks())
    for stack, count in stacks.items():
        print(f"{count} waiting in {stack}", file=sys.stderr)


def _stack_of(coroutine: Any) -> str:
    """Follows the awaited coroutines, which `Task.get_stack` omits."""
    places = []
    while frame := getattr(coroutine, "cr_frame", None):
        places.append(f"{frame.f_code.co_qualname}:{frame.f_lineno}")
        coroutine = coroutine.cr_await
    return " > ".join(places)
