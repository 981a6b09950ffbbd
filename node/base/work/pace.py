"""Divides long work into time slices, between which the event loop serves other requests.

The functions here measure elapsed time, so their callers need not estimate costs. A coroutine calls
`pause_if_due` between its items, directly or through `paced` and `in_turns`. Work of which many
clients can start a piece at once shares a WorkBudget instead (budget.py).

Two kinds of work are counted in estimated weights, and not measured:

- A connection counts the frames, bytes and values that it reads or writes in one turn. See
  `Output.charge` and OpenWire's `Link.charge`. Reading the clock would add a call to every frame,
  and a delivery's bytes cost most of their time later, when they are written.
- `WorkBudget.spend_ahead` charges for work that has not run yet.

Such a weight only limits how many cheap items share a turn. One item that can take longer than a
slice must be divided into steps, which are measured.

A slice may end after any item. A result must therefore never depend on where it ends.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable

from node.base.work.steps import Steps

# A publish takes about ten iterations of the event loop, and waits for one such slice in each.
SLICE_NS = 2_000_000
BACKGROUND_PAUSE_S = 0.002  # This leaves half of the time to requests.

# Tests replace it with a clock that advances by a fixed amount per reading, so that they repeat.
clock_ns: Callable[[], int] = time.perf_counter_ns

_slice_ends_ns: dict[object, int] = {}  # by owner, for one iteration of the event loop


def time_slice(length_ns: int) -> Callable[[], bool]:
    """Returns a function that is true for this long, for a callback that continues later."""
    end_ns = clock_ns() + length_ns
    return lambda: clock_ns() < end_ns


def _is_due(owner: object = None) -> bool:
    """Returns whether a slice is used up. The first call of an iteration begins it."""
    owner = owner or asyncio.current_task()
    if owner in _slice_ends_ns:
        return clock_ns() >= _slice_ends_ns[owner]
    _slice_ends_ns[owner] = clock_ns() + SLICE_NS
    asyncio.get_running_loop().call_soon(_slice_ends_ns.pop, owner)  # before the task can resume
    return False


async def pause_if_due(pause_s: float = 0, owner: object = None) -> None:
    """Yields to the event loop if the current task has used up its slice. Tasks that take turns
    under a lock name it as the `owner`, and so share one slice."""
    if _is_due(owner):
        await asyncio.sleep(pause_s)
        _is_due(owner)  # This begins the next slice.


async def in_turns[T](steps: Steps[T], pause_s: float = 0) -> T:
    """Runs all steps, and pauses between them when due. The first step runs at once."""
    _is_due()  # The first step belongs to the slice.
    try:
        while True:
            next(steps)
            await pause_if_due(pause_s)
    except StopIteration as end:
        result: T = end.value
        return result


class paced[T](AsyncIterator[T]):
    """Iterates over items, and pauses between them when due. A single item costs no slice."""

    def __init__(self, items: Iterable[T]) -> None:
        self._items = iter(items)
        self._is_first = True

    async def __anext__(self) -> T:
        for item in self._items:  # This takes only the next item, if there is one.
            if not self._is_first:
                await pause_if_due()
            self._is_first = False
            return item
        raise StopAsyncIteration
