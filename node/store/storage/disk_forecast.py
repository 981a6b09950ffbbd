"""Predicts when a disk will be full, from the recent history of its free space."""

from __future__ import annotations

from collections import deque

_PERIOD_S = 60.0
_PERIODS = 6


class DiskForecast:
    """Follows the most space that was free in each minute, which hides what compactions borrow."""

    def __init__(self) -> None:
        self._highest: deque[int] = deque(maxlen=_PERIODS)  # of the periods that have ended
        self._period_highest = 0
        self._period_ends_at: float | None = None

    def add(self, now: float, free_bytes: int) -> None:
        if self._period_ends_at is None:
            self._period_ends_at = now + _PERIOD_S
        elif now >= self._period_ends_at:
            self._highest.append(self._period_highest)
            self._period_highest = 0
            self._period_ends_at = now + _PERIOD_S
        self._period_highest = max(self._period_highest, free_bytes)

    def time_to_fill_ms(self, size_bytes: int) -> int | None:
        """Returns how long that much space will last, or None unless the disk fills steadily."""
        if len(self._highest) < _PERIODS:
            return None
        first = self._highest[0]
        middle = self._highest[_PERIODS // 2]
        last = self._highest[-1]
        used_bytes = first - last
        # A single burst, such as a restore, predicts nothing.
        if used_bytes <= 0 or min(first - middle, middle - last) < used_bytes / 8:
            return None
        bytes_per_s = used_bytes / ((_PERIODS - 1) * _PERIOD_S)
        return int(1000 * max(0, size_bytes) / bytes_per_s)
