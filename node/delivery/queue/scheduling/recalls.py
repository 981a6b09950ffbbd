"""Notices when the records that are leased ahead have to come back."""

from __future__ import annotations

import sys


class AheadRecalls:
    """Compares the priority of waiting records with the lowest that was leased since the last
    recall. Records of one priority therefore never cause one."""

    def __init__(self) -> None:
        self._is_due = False
        self._priority_min = sys.maxsize

    def leased(self, priority: int) -> None:
        self._priority_min = min(priority, self._priority_min)

    def offered(self, priority: int) -> None:
        """Notes that a record of this priority waits, or is being appended."""
        if priority > self._priority_min:
            self.request()

    def request(self) -> None:
        self._is_due, self._priority_min = True, sys.maxsize

    def take(self) -> bool:
        """Returns whether a recall has become due since the last call."""
        is_due, self._is_due = self._is_due, False
        return is_due
