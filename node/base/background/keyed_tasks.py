"""Runs work that may be requested again while it is still in progress."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress

from cluster.tasks import TaskGroup, TaskGroupClosing


class KeyedTasks:
    """Runs at most one task for each key. The tasks belong to `tasks`."""

    def __init__(self, tasks: TaskGroup, name: str) -> None:
        self.running: set[Hashable] = set()
        self._tasks = tasks
        self._name = name

    def start[*A](self, key: Hashable, work: Callable[[*A], Awaitable[object]], *args: *A) -> None:
        """Starts `work(*args)`, unless the key already has a task or the owner is stopping."""

        async def run() -> None:
            try:
                await work(*args)
            finally:
                self.running.remove(key)

        if key not in self.running:
            with suppress(TaskGroupClosing):
                self._tasks.start(run(), name=f"{self._name} {key}")
                self.running.add(key)
