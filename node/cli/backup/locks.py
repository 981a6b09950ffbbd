"""Keeps pruning and the creation of backups apart.

Files never change, so any number of backups may be written at once. Only pruning could delete a
file that a running backup counts on. Each command therefore writes a lock file and then checks for
those of the other kind. Of two that start together, at least one sees the other.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Literal

from cluster.tasks import TaskGroup
from node.base.background.timing import every
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import BackupStore
from node.store.objects.store import StoreFailed

LOCKS = "locks/"
STALE_AFTER_S = 600.0
_RENEW_EVERY_S = 60.0

LockKind = Literal["create", "prune"]


class StoreLock:
    """Represents a lock file, which lapses unless it is renewed."""

    def __init__(self, store: BackupStore, kind: LockKind) -> None:
        self.name = f"{LOCKS}{kind}-{secrets.token_hex(16)}"
        self._store = store
        self._kind = kind
        # Unlike the monotonic clock, this one advances while the machine is suspended.
        self._renewed_at_s = time.time()

    def acquire(self) -> None:
        self._store.put(self.name, b"\n")
        locks = self._store.files(LOCKS)
        if self.name not in locks:
            raise BackupFailed("STORE_FAILED", "the store does not list a file that it has stored")
        # Comparing two times of the store's clock makes the clocks of the commands irrelevant.
        now_s = locks.pop(self.name).modified_at_s
        for name, file in locks.items():
            other = name.removeprefix(LOCKS).partition("-")[0]
            left_s = file.modified_at_s + STALE_AFTER_S - now_s
            if other not in ("create", "prune"):
                continue
            if left_s > 0 and "prune" in (self._kind, other):
                raise BackupFailed(
                    "STORE_LOCKED",
                    f"`backup {other}` is using {self._store.location}. If that command was killed,"
                    f" its lock {name} lapses in {left_s:.0f} s",
                )
            if left_s <= 0 and self._kind == "prune":
                self._store.delete(name)

    def check(self) -> None:
        """Raises BackupFailed if others may soon consider the lock abandoned."""
        if time.time() - self._renewed_at_s > STALE_AFTER_S / 2:
            raise BackupFailed("STORE_LOCKED", "the lock on the store has lapsed; run it again")

    async def keep_renewed(self) -> None:
        async for _ in every(_RENEW_EVERY_S):
            self.check()
            began_at_s = time.time()
            with suppress(StoreFailed):  # The next attempt may succeed in time.
                await asyncio.to_thread(self._store.put, self.name, b"\n")
                self.check()
                self._renewed_at_s = began_at_s


@asynccontextmanager
async def locked(store: BackupStore, kind: LockKind) -> AsyncIterator[StoreLock]:
    lock = StoreLock(store, kind)
    await asyncio.to_thread(store.files, LOCKS)  # An unreachable store fails here, only once.
    try:
        await asyncio.to_thread(lock.acquire)
        async with TaskGroup("store lock") as tasks:
            renewal = tasks.start(lock.keep_renewed(), name="renewal")
            yield lock
            renewal.cancel()
    finally:
        with suppress(StoreFailed):  # The lock then lapses by itself.
            await asyncio.to_thread(store.delete, lock.name)
