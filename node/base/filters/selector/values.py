"""Holds what selectors have read from one record, and counts their work on it."""

from __future__ import annotations

from collections.abc import Callable

Lookup = Callable[[str], object]

# A text is decoded, compared, copied or searched at about these rates in the worst case.
DECODED_PER_US = 100
COMPARED_PER_US = 500
SEARCH_STEPS_PER_US = 200
_SIZED = (str, bytes)


class Values(dict[str, object]):
    """A record's values by identifier, each read on first use. Several selectors may share it.

    Each operation adds its cost to `spent_us` as it runs. The work is counted instead of timed, so
    that simulations stay deterministic.
    """

    __slots__ = ("_lookup", "_originals", "spent_us")

    def __init__(self, lookup: Lookup, spent_us: int = 0) -> None:
        """`lookup` returns None for a missing value."""
        self._lookup = lookup
        self.spent_us = spent_us
        self._originals: dict[int | str, str] | None = None

    def __call__(self, name: str) -> object:
        return self[name]

    def __missing__(self, name: str) -> object:
        value = self[name] = self._lookup(name)
        self.spent_us += 1
        if isinstance(value, _SIZED):
            self.spent_us += len(value) // DECODED_PER_US
        return value

    def original(self, text: str) -> str:
        """Interns a long text, so that repeated comparisons can use `is`.

        The result is also cached under `id(text)`, because a lookup by value compares the texts.
        """
        if self._originals is None:
            self._originals = {}
        originals = self._originals
        if id(text) not in originals:
            originals[id(text)] = originals.setdefault(text, text)
        return originals[id(text)]

    def take_spent_us(self) -> int:
        """Returns the work since the last call."""
        spent_us, self.spent_us = self.spent_us, 0
        return spent_us
