"""Describes long work as a generator, which its caller may pause between steps."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")

# Yields the estimated microseconds of each step, after which it may be paused.
Steps = Generator[int, None, T]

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
    """Precedes or follows work on each byte of a value, unless that is short."""
    if size >= STEP_BYTES:
        yield size // _BYTES_PER_US


def slices(text: str) -> Iterator[str]:
    return (text[at : at + STEP_BYTES] for at in range(0, len(text), STEP_BYTES))


def append_parts(body: bytearray, parts: Iterable[bytes]) -> Steps[None]:
    """Joining the parts at the end would be one long step."""
    paused_at = len(body)
    for part in parts:
        body += part
        if len(body) - paused_at >= STEP_BYTES:
            paused_at = len(body)
            yield from pass_over(STEP_BYTES)
