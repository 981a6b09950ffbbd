"""Defines the interface of the policies that hold records back."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from node.partition.queues.rows import Waiting

# Asks the scheduler to evaluate the waiting row with this id again.
Invalidate = Callable[[int], None]


class EligibilityPolicy(Protocol):
    """Decides which records of a waiting row may be leased. All policies must agree.

    A policy derives its state from the queue's rows, so a new leader can rebuild it. It invalidates
    a row when its answer changes although the row did not.
    """

    def track(self, row_id: int, row: Waiting | None) -> None:
        """Notes that a row is new or may have changed. None means that it is gone."""

    def eligible(self, row_id: int, row: Waiting, /) -> int:
        """Returns a mask for the row's bits."""
