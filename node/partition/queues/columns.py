"""Reads the flat columns of numbers in which commands carry their leases and settlements."""

from __future__ import annotations

from collections.abc import Iterable, Iterator


def entries_of(column: Iterable[int], *, width: int) -> Iterator[tuple[int, ...]]:
    """Yields the numbers in tuples of `width`. Raises ValueError if some are left over."""
    numbers = iter(column)
    return zip(*[numbers] * width, strict=True)
