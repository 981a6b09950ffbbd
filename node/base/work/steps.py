"""Describes long work as a generator, which its caller may pause between steps.

Such a function yields estimated costs and returns its result, so `result = yield from work()`
composes it. `completed` runs it without pauses, and runners.py runs it within a time budget.
"""

from __future__ import annotations

import asyncio
import codecs
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import TypeVar, cast

T = TypeVar("T")
R = TypeVar("R")
S = TypeVar("S", bound=Sequence[object])

# Yields the estimated microseconds of each step, after which it may be paused.
Steps = Generator[int, None, T]

STEP_US = 1_000
STEP_BYTES = 64 << 10  # Any pass over this many bytes takes a few milliseconds at most.
_BYTES_PER_US = 100


def completed(steps: Steps[T]) -> T:
    """Runs all steps at once, for a caller that knows them to be cheap."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


async def in_turns(steps: Steps[T]) -> T:
    """Runs one step per iteration of the event loop."""
    try:
        while True:
            next(steps)
            await asyncio.sleep(0)
    except StopIteration as end:
        result: T = end.value
        return result


def reporting(steps: Steps[T], result: asyncio.Future[T]) -> Steps[None]:
    """Passes the outcome of the steps to a future, and ends early if that is cancelled."""
    try:
        while not result.cancelled():
            yield next(steps)
    except StopIteration as end:
        result.set_result(end.value)
    except Exception as error:
        result.set_exception(error)


def pass_over(size: int) -> Steps[None]:
    """Yields the cost of one pass over this many bytes, unless they are few."""
    if size >= STEP_BYTES:
        yield size // _BYTES_PER_US


def mapped(function: Callable[[T], R], items: Iterable[T], item_us: int) -> Steps[list[R]]:
    """Maps a function that takes about `item_us` over the items, and yields every STEP_US."""
    results = list[R]()
    rest = map(function, items)
    count = max(1, STEP_US // item_us)
    while True:
        before = len(results)
        results += islice(rest, count)
        if len(results) - before < count:
            return results
        yield count * item_us


def weighed(
    function: Callable[[T], R], items: Iterable[T], cost_us: Callable[[T], int]
) -> Steps[list[R]]:
    """Works like `mapped` for items whose cost differs."""
    results = []
    spent_us = 0
    for item in items:
        results.append(function(item))
        spent_us += cost_us(item)
        if spent_us >= STEP_US:
            yield spent_us
            spent_us = 0
    return results


def slices(items: S, size: int = STEP_BYTES) -> Iterator[S]:
    return (cast("S", items[at : at + size]) for at in range(0, len(items), size))


def append_parts(body: bytearray, parts: Iterable[bytes]) -> Steps[None]:
    """Appends the parts in steps, since joining them at the end would be one long step."""
    paused_at = len(body)
    for part in parts:
        body += part
        if len(body) - paused_at >= STEP_BYTES:
            paused_at = len(body)
            yield from pass_over(STEP_BYTES)


def is_utf8(data: bytes | bytearray, step_bytes: int = 256 << 10) -> Steps[bool]:
    """Decodes in pieces, because one wide character makes a decoded text four times as large."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for at in range(0, len(data), step_bytes):
            if at:
                yield STEP_US
            decoder.decode(data[at : at + step_bytes], final=at + step_bytes >= len(data))
    except UnicodeDecodeError:
        return False
    return True
