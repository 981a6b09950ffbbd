"""Keeps one user from taking all of a resource that users share.

A user is the name of a principal. Clients that have not logged in are all the anonymous user, as is
every client while authentication is disabled.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from node.api.auth.permissions import Principal
from node.base.rate_limit import throttled


class UserShares:
    """Lets each user hold `user_max` of a resource, and all users together half as much again.

    A user that has overshot its share counts with `user_max` only, so the rest stays available.
    """

    def __init__(self, user_max: int) -> None:
        self.user_max = user_max
        self.held: dict[str, int] = {}
        self._total = 0
        self._total_max = user_max + user_max // 2

    def add(self, user: str, amount: int) -> None:
        """A negative amount releases it."""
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
        """Returns whether `holder` has some of the room that `waiter` lacks for the amount."""
        return not self.fits(waiter, amount) and (
            holder == waiter or self.fits_share(waiter, amount)
        )


class Slots:
    """Keeps a tenth of a number of connections or calls from any one authenticated user."""

    def __init__(self, setting: str, count: int) -> None:
        """A count of 0 is no limit."""
        self._setting = setting
        self._taken = UserShares(max(1, count * 9 // 10) if count else sys.maxsize)

    @contextmanager
    def taken(self, principal: Principal) -> Iterator[None]:
        self.take(principal)
        try:
            yield
        finally:
            self.give(principal)

    def take(self, principal: Principal) -> None:
        """Raises RequestRefused if the principal may take no further slot."""
        if not (principal.is_unrestricted or self._taken.fits_share(principal.name)):
            most = self._taken.user_max
            text = f"{principal.name} has reached {most}, one user's share of {self._setting}"
            raise throttled(text, 1.0, (self._setting, most))
        self._taken.add(principal.name, 1)

    def give(self, principal: Principal) -> None:
        self._taken.add(principal.name, -1)
