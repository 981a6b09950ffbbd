"""Bounds the bytes that a listener holds for clients that send or read slowly."""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from node.base.shares import UserShares


class TransitHolder(Protocol):
    """Describes a connection that can be evicted."""

    @property
    def account(self) -> str:
        """Returns the user whose share of the budget the connection uses."""

    def abort(self, why: str) -> None:
        """Closes the connection, and releases what it holds."""


class TransitBytes:
    """Counts the buffered input or output of connections, in total and by user.

    A *transfer* lasts while a connection holds any bytes. Above `bytes_max`, the oldest large
    transfer of the user that holds the most is aborted.
    """

    def __init__(self, bytes_max: int) -> None:
        self.total = 0
        self.shares = UserShares(bytes_max)
        self._bytes_max = bytes_max
        # These are the bytes and the user of each transfer. The oldest is first.
        self._held: dict[TransitHolder, tuple[int, str]] = {}

    def hold(self, holder: TransitHolder, size: int) -> None:
        """Sets how much a connection holds. A transfer ends when that is 0."""
        if (transfer := self._held.get(holder)) is not None:
            before, user = transfer
            self.total -= before
            self.shares.add(user, -before)
            if not size:
                del self._held[holder]
        if not size:
            return
        user = holder.account
        self._held[holder] = size, user
        self.total += size
        self.shares.add(user, size)
        while self.total > self._bytes_max:
            self.evict(self._oldest_large())

    def held_by(self, holder: TransitHolder) -> int:
        return self._held[holder][0] if holder in self._held else 0

    def _oldest_large(self) -> TransitHolder:
        """Returns the heaviest user's oldest transfer of at least that user's average size."""
        ((heaviest, total),) = Counter(self.shares.held).most_common(1)
        sizes = {holder: size for holder, (size, user) in self._held.items() if user == heaviest}
        # A small request that only waits for its turn is often older, but frees nothing.
        return next(holder for holder, size in sizes.items() if size >= total // len(sizes))

    def evict(self, holder: TransitHolder) -> None:
        self.hold(holder, 0)
        holder.abort("its transfer is the slowest, and other connections need the memory")
