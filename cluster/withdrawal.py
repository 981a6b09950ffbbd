"""Announces that this node has withdrawn because its disk hangs (disk_health.py)."""

from __future__ import annotations

from collections.abc import Callable

DISK_HANGS = "the node's disk hangs"  # the reason that a withdrawn node gives to peers and clients
# This begins the warning of a node whose disk hangs, also if it cannot withdraw.
FLUSH_OVERDUE = "its disk has not finished a flush"


class Withdrawal:
    """Tells the owners of connections whether the node has withdrawn, and must have none."""

    def __init__(self) -> None:
        self.is_active = False
        self._watchers: list[Callable[[], None]] = []

    def watch(self, changed: Callable[[], None]) -> None:
        """Calls `changed` after each change of `is_active`."""
        self._watchers.append(changed)

    def set(self, is_active: bool) -> None:
        if is_active != self.is_active:
            self.is_active = is_active
            for changed in self._watchers:
                changed()
