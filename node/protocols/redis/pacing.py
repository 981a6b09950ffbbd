"""Divides the work of a large command into steps for `BrokerApi.work`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from node.base.work.steps import Steps

T = TypeVar("T")
R = TypeVar("R")

STEP_US = 1_000


def mapped(function: Callable[[T], R], items: Iterable[T], item_us: int) -> Steps[list[R]]:
    """Returns the results of a function that takes about `item_us`. A short list takes no step."""
    results, rest, count = list[R](), map(function, items), max(1, STEP_US // item_us)
    while True:
        before = len(results)
        results += islice(rest, count)
        if len(results) - before < count:
            return results
        yield count * item_us


def weighed(
    function: Callable[[T], R], items: Iterable[T], cost_us: Callable[[T], int]
) -> Steps[list[R]]:
    """Does the same for items whose cost differs."""
    results, spent_us = [], 0
    for item in items:
        results.append(function(item))
        if (spent_us := spent_us + cost_us(item)) >= STEP_US:
            yield spent_us
            spent_us = 0
    return results


def slices(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    return (items[at : at + size] for at in range(0, len(items), size))
