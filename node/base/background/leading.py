"""Runs work on the one node that leads a Raft group."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn, Protocol

from cluster.tasks import TaskGroup


class LeadershipSource(Protocol):
    """Reports whether the local replica leads its group and has applied all earlier terms."""

    is_leader: bool

    def on_leadership(self, listener: Callable[[int, bool], None]) -> None: ...


async def while_leading(
    group: LeadershipSource, duty: Callable[[], Coroutine[Any, Any, object]]
) -> NoReturn:
    """Starts `duty` in each term that this node leads, and cancels it when the term ends.

    A deposed leader notices that only after a while, so a duty must be safe on two nodes at once.
    """
    changed = asyncio.Event()
    group.on_leadership(lambda _term, _is_leader: changed.set())
    while True:
        changed.clear()
        async with TaskGroup("leader") as term:
            if group.is_leader:
                term.start(duty(), name="duty")
            await changed.wait()
            term.cancel()
