"""Reports to the leaders of consumer groups which consumers are connected to this node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Protocol

from cluster.tasks import TaskGroup
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import RequestRefused
from node.partition.commands import SESSIONS_MAX
from node.store.replica.named_readers import REPORT_EVERY_S

# A pooled connection can outlive its worker, so a consumer that stops reading counts as gone.
SILENT_S_MAX = 300.0
_CHANGES_EVERY_S = 0.25


class Connection(Protocol):
    is_closed: bool


class _Readers:
    """This node's consumers of one group."""

    def __init__(self) -> None:
        # The loop time of the last read, by name and connection. The oldest is first.
        self.read_at: dict[tuple[bytes, Connection], float] = {}
        self.waiting: dict[tuple[bytes, Connection], None] = {}  # those in a blocking read
        self.has_grown = asyncio.Event()


class ConnectedConsumers[G: Hashable]:
    """Tracks the Redis consumers that have recently read through an open connection.

    A task for each group passes their names to `report`, periodically and when one is added. If
    `report` raises RequestRefused, the next report makes up for it.
    """

    def __init__(
        self, report: Callable[[G, Sequence[bytes]], Awaitable[object]], tasks: TaskGroup
    ) -> None:
        self._report = report
        self._tasks = tasks
        self._groups: dict[G, _Readers] = {}

    def note(self, group: G, name: bytes, client: Connection) -> None:
        """Notes a read or a claim."""
        if (readers := self._groups.get(group)) is None:
            readers = _Readers()
            self._tasks.start(self._run(group, readers), name="connected consumers")
            self._groups[group] = readers
        read_at = readers.read_at
        key = (name, client)
        if read_at.pop(key, None) is None:
            readers.has_grown.set()
            if len(read_at) == SESSIONS_MAX:
                del read_at[next(iter(read_at))]
        read_at[key] = asyncio.get_running_loop().time()

    @contextmanager
    def waiting(self, group: G, name: bytes, client: Connection) -> Iterator[None]:
        """Keeps a consumer from counting as silent during a blocking read. Call `note` first."""
        waiting = self._groups[group].waiting if group in self._groups else {}
        waiting[name, client] = None
        try:
            yield
        finally:
            waiting.pop((name, client), None)

    async def _run(self, group: G, readers: _Readers) -> None:
        """Reports the group's consumers, until it has reported that none is left."""
        try:
            while readers.read_at:
                readers.has_grown.clear()
                now = asyncio.get_running_loop().time()
                readers.read_at.update(dict.fromkeys(readers.waiting, now))
                readers.read_at = {
                    (name, client): read_at
                    for (name, client), read_at in readers.read_at.items()
                    if read_at > now - SILENT_S_MAX and not client.is_closed
                }
                names = list(dict.fromkeys(name for name, _ in readers.read_at))
                with suppress(RequestRefused):
                    await self._report(group, names)
                await asyncio.sleep(_CHANGES_EVERY_S)
                await wait_at_most(
                    REPORT_EVERY_S if readers.read_at else 0, readers.has_grown.wait()
                )
        finally:
            del self._groups[group]
