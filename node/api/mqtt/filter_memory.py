"""Bounds the memory that the subscriptions of a user's connections take on a node."""

from __future__ import annotations

from node.base.filters.topic_filters import has_wildcards
from node.base.rpc.errors import RequestRefused
from node.base.shares import UserShares

# Each connection has this much for free, so that a few greedy ones cannot lock out a user's others.
FREE_BYTES = 16 << 10
_SUBSCRIPTION_BYTES = 1_000
_LEVEL_BYTES = 600  # Each level of a filter with wildcards has a node in two tries.


def memory_of(topic_filter: str) -> int:
    levels = topic_filter.count("/") + 1 if has_wildcards(topic_filter) else 0
    return _SUBSCRIPTION_BYTES + len(topic_filter) + _LEVEL_BYTES * levels


class FilterMemory:
    """Charges the subscriptions of one connection, beyond FREE_BYTES, to its user's share."""

    __slots__ = ("_held", "_shares", "_user")

    def __init__(self, shares: UserShares, user: str) -> None:
        self._shares = shares
        self._user = user
        self._held = 0

    def fits(self, size: int) -> bool:
        counted = self._counted(size)
        return counted <= 0 or self._shares.fits(self._user, counted)

    def take(self, size: int) -> None:
        """Raises RequestRefused unless it fits."""
        if not self.fits(size):
            text = "subscriptions take more of this node's memory than mqtt_subscription_bytes_max"
            limit = "mqtt_subscription_bytes", self._shares.user_max
            raise RequestRefused("QUOTA", text, retriable=False, limit=limit)
        self._add(size)

    def give(self, size: int) -> None:
        self._add(-min(size, self._held))

    def clear(self) -> None:
        self._add(-self._held)

    def _add(self, size: int) -> None:
        self._shares.add(self._user, self._counted(size))
        self._held += size

    def _counted(self, size: int) -> int:
        """Returns how the user's charge changes if the connection holds `size` more bytes."""
        return max(self._held + size, FREE_BYTES) - max(self._held, FREE_BYTES)
