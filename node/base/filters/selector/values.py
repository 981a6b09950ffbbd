"""Holds what selectors have read from one record."""

from __future__ import annotations

from collections.abc import Callable

Lookup = Callable[[str], object]


class Values(dict[str, object]):
    """A record's values by identifier, each read on first use. Several selectors may share it."""

    __slots__ = ("_lookup", "_originals")

    def __init__(self, lookup: Lookup) -> None:
        """`lookup` returns None for a missing value."""
        self._lookup = lookup
        self._originals: dict[int | str, str] | None = None

    def __call__(self, name: str) -> object:
        return self[name]

    def __missing__(self, name: str) -> object:
        value = self[name] = self._lookup(name)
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
