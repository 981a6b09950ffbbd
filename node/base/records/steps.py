"""Describes long work as a generator, which its caller may pause between steps."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import TypeVar

T = TypeVar("T")

# Yields the estimated microseconds of each step, after which it may be paused.
Steps = Generator[int, None, T]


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
