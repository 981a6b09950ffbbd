"""Limits how many batches of wide fan-outs a node has in flight.

A batch costs its leader and its followers far more than the node that sends it. Hundreds at once
would queue up on all of them, ahead of everybody else's requests.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable

WINDOW_BATCHES = 16
# A batch counts once more for each of these, which take about as long as a Raft round.
_BATCH_BYTES = 64 << 10
# A batch leaves the window after this time, so that queues without a leader do not hold up others.
_HELD_S = 0.25


class WindowPlace:
    """Belongs to one batch. `admitted` is done when the batch may be sent."""

    __slots__ = ("admitted", "size_of", "timer", "weight")

    def __init__(self, size_of: Callable[[], int]) -> None:
        self.admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.size_of = size_of
        self.weight = 0
        self.timer: asyncio.TimerHandle | None = None


class FanOutWindow:
    """Admits the batches of each fan-out in order, and the fan-outs in turn."""

    def __init__(self) -> None:
        self._used = 0
        self._waiting: OrderedDict[Hashable, OrderedDict[WindowPlace, None]] = OrderedDict()

    def enter(self, fan_out: Hashable, size_of: Callable[[], int]) -> WindowPlace:
        """`size_of` returns the bytes of the batch, which may grow while it waits.

        The caller must `leave`, whether or not it has waited for its admission.
        """
        place = WindowPlace(size_of)
        self._waiting.setdefault(fan_out, OrderedDict())[place] = None
        self._admit()
        return place

    def leave(self, place: WindowPlace) -> None:
        place.admitted.cancel()
        if place.timer is not None:
            place.timer.cancel()
        self._used -= place.weight
        place.weight, place.timer = 0, None
        self._admit()

    def _admit(self) -> None:
        while self._waiting and self._used < WINDOW_BATCHES:
            fan_out, places = self._waiting.popitem(last=False)
            place, _ = places.popitem(last=False)
            if places:
                self._waiting[fan_out] = places
            if not place.admitted.done():
                place.weight = 1 + place.size_of() // _BATCH_BYTES
                self._used += place.weight
                place.timer = asyncio.get_running_loop().call_later(_HELD_S, self.leave, place)
                place.admitted.set_result(None)
