"""Keeps one user from taking all of a resource that users share.

A user is the name of a principal. Clients that have not logged in are all the anonymous user, as is
every client while authentication is disabled.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from node.base.rpc.errors import RequestRefused, throttled


class UserShares:
    """Lets each user hold `user_max` of a resource, and all users together 1.5 times as much.

    A user above that share counts only `user_max` toward the total, so others can still get some.
    """

    def __init__(self, user_max: int) -> None:
        self.user_max = user_max
        self.held: dict[str, int] = {}
        self._total = 0
        self._total_max = user_max + user_max // 2

    def add(self, user: str, amount: int) -> None:
        """Records that the user holds `amount` more, or less if negative. It checks no limit."""
        before = self.held.pop(user, 0)
        if after := before + amount:
            self.held[user] = after
        self._total += min(after, self.user_max) - min(before, self.user_max)

    def fits(self, user: str, amount: int = 1) -> bool:
        return self.lacks(user, amount) <= 0

    def lacks(self, user: str, amount: int) -> int:
        """Returns how much has to be released before the amount fits."""
        return amount + max(self.held.get(user, 0) - self.user_max, self._total - self._total_max)

    def fits_share(self, user: str, amount: int = 1) -> bool:
        """Returns whether the amount would fit if no other user held anything."""
        return self.held.get(user, 0) + amount <= self.user_max

    def delays(self, holder: str, waiter: str, amount: int = 1) -> bool:
        """Returns whether `waiter` is blocked, and a release by `holder` could help it.

        Another user's release helps only if the total, and not the waiter's share, is exhausted.
        """
        return not self.fits(waiter, amount) and (
            holder == waiter or self.fits_share(waiter, amount)
        )


def user_part(limit: int) -> int:
    """Returns how much of a configured limit one restricted user may take."""
    return max(1, limit * 9 // 10)


class Slots:
    """Limits each user to 90% of a configured limit, such as that on calls or bytes.

    `take` acquires an amount, `give` releases it, and `taken` does both around a block.
    The empty user stands for root, anonymous clients and the broker itself, which have no share.
    """

    def __init__(self, setting: str, count: int, *, retry_s: float = 1.0) -> None:
        """A count of 0 is no limit."""
        self._setting = setting
        self._retry_s = retry_s
        self._taken = UserShares(user_part(count) if count else sys.maxsize)
        self._given = asyncio.Event()
        self.add = self._taken.add  # Unlike `take`, this may exceed the share.

    def fits(self, user: str, amount: int = 1) -> bool:
        """Any amount fits while the user holds nothing, so that no request is too large."""
        return not user or user not in self._taken.held or self._taken.fits_share(user, amount)

    @contextmanager
    def taken(self, user: str, amount: int = 1) -> Iterator[None]:
        self.take(user, amount)
        try:
            yield
        finally:
            self.give(user, amount)

    def take(self, user: str, amount: int = 1) -> None:
        """Raises RequestRefused THROTTLED unless the amount fits."""
        if not self.fits(user, amount):
            raise self.refusal(user)
        self.add(user, amount)

    def refusal(self, user: str) -> RequestRefused:
        most = self._taken.user_max
        text = f"{user} has reached {most}, one user's share of {self._setting}"
        return throttled(text, self._retry_s, (self._setting, most))

    def give(self, user: str, amount: int = 1) -> None:
        self.add(user, -amount)
        if user:
            self._given.set()

    async def given(self) -> None:
        """Returns after the next `give` of any user."""
        self._given.clear()
        await self._given.wait()
