"""Runs the periodic checks of idle Read and Consume streams with one timer.

A *review* is a callback that checks, for example, that a stream's topic still exists. Calling it
from here is cheaper than waking the stream's task.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from node.base.background.timing import Timer

REVIEW_S = 1.0
_PARTITIONS_PER_TURN = 500

Review = Callable[[], int]  # returns its cost, counted in checked partitions


class IdleReviews:
    """Calls each review every `interval_s`, the first time possibly sooner, until it is removed."""

    def __init__(self, interval_s: float = REVIEW_S) -> None:
        self._interval_s = interval_s
        self._reviews: dict[Review, None] = {}
        self._timer = Timer()

    def add(self, review: Review) -> None:
        self._reviews[review] = None
        self._timer.start(self._interval_s, self._begin_round)

    def remove(self, review: Review) -> None:
        del self._reviews[review]
        if not self._reviews:
            self._timer.cancel()

    def _begin_round(self) -> None:
        self._continue_round(list(self._reviews))

    def _continue_round(self, due: list[Review]) -> None:
        partitions = 0
        while due and partitions < _PARTITIONS_PER_TURN:
            if (review := due.pop()) in self._reviews:
                partitions += review()
        if due:
            self._timer.start(0, partial(self._continue_round, due))
        else:
            self._timer.start(self._interval_s, self._begin_round)
