"""Describes long work as a generator, which its caller may pause between steps.

Such a function yields wherever it may be paused and returns its result, so
`result = yield from work()` composes it. `completed` runs it without pauses, and `in_turns` or a
WorkBudget pauses it when its time is up.
"""

from __future__ import annotations

import asyncio
import codecs
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import cast

type Steps[T] = Generator[None, None, T]

STEP_BYTES = 64 << 10  # Any pass over this many bytes takes a few milliseconds at most.


def completed[T](steps: Steps[T]) -> T:
    """Runs all steps at once, for a caller that knows them to be cheap."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def reporting[T](steps: Steps[T], result: asyncio.Future[T]) -> Steps[None]:
    """Passes the outcome of the steps to a future, and ends early if that is cancelled."""
    try:
        while not result.cancelled():
            next(steps)
            yield
    except StopIteration as end:
        result.set_result(end.value)
    except Exception as error:
        result.set_exception(error)


def pass_over(size: int) -> Steps[None]:
    """Ends a step after one pass over this many bytes, unless they are few."""
    if size >= STEP_BYTES:
        yield


def mapped[T, R](function: Callable[[T], R], items: Iterable[T]) -> Steps[list[R]]:
    """Maps a function over the items, in one step each."""
    results = list[R]()
    for item in items:
        if results:
            yield
        results.append(function(item))
    return results


def slices[S: Sequence[object]](items: S, size: int = STEP_BYTES) -> Iterator[S]:
    return (cast("S", items[at : at + size]) for at in range(0, len(items), size))


def append_parts(body: bytearray, parts: Iterable[bytes]) -> Steps[None]:
    """Appends the parts in steps, since joining them at the end would be one long step."""
    paused_at = len(body)
    for part in parts:
        body += part
        if len(body) - paused_at >= STEP_BYTES:
            paused_at = len(body)
            yield


def is_utf8(data: bytes | bytearray, step_bytes: int = 256 << 10) -> Steps[bool]:
    """Decodes in pieces, because one wide character makes a decoded text four times as large."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for at in range(0, len(data), step_bytes):
            if at:
                yield
            decoder.decode(data[at : at + step_bytes], final=at + step_bytes >= len(data))
    except UnicodeDecodeError:
        return False
    return True
