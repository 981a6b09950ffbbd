"""Bounds the memory that compressed messages take once they are inflated."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

INFLATIONS_MAX, USER_INFLATIONS_MAX = 4, 2


class Inflations:
    """Lets a few large bodies of a port exist at a time, since their size is not announced.

    They cannot share the reservations of incoming frames. Complete frames that wait to be inflated
    could fill those, and then none of them would proceed.
    """

    def __init__(self) -> None:
        self._all = asyncio.Semaphore(INFLATIONS_MAX)
        self._of_user: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def reserved(self, user: str) -> AsyncIterator[None]:
        own = self._of_user.setdefault(user, asyncio.Semaphore(USER_INFLATIONS_MAX))
        async with own, self._all:
            yield
