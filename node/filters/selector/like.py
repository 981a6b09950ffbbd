"""Matches the patterns of LIKE without backtracking.

The `%` signs cut a pattern into pieces of fixed length. The first and the last piece are anchored,
and the leftmost occurrence of each piece between them is always a right choice.
"""

from __future__ import annotations

import re

from node.filters.selector.operations import TEXT_CHARACTERS_MAX, EvaluationFailed


class _Piece:
    """Holds the part of a pattern between two `%`. None stands for `_`."""

    def __init__(self, characters: list[str | None]) -> None:
        self.length = len(characters)
        self._text = "".join(filter(None, characters))
        self.regex: re.Pattern[str] | None = None
        if None in characters:
            parts = ("." if one is None else re.escape(one) for one in characters)
            self.regex = re.compile("".join(parts), re.DOTALL)

    def is_at(self, text: str, start: int) -> bool:
        if self.regex is None:
            return text.startswith(self._text, start)
        return self.regex.match(text, start) is not None

    def find(self, text: str, start: int, end: int) -> int:
        if self.regex is None:
            return text.find(self._text, start, end)
        found = self.regex.search(text, start, end)
        return -1 if found is None else found.start()


class LikePattern:
    """`escape` is special only before `%`, `_` and itself.

    `slow_characters` counts the characters that may be compared at every position of a text.
    """

    def __init__(self, pattern: str, escape: str | None) -> None:
        pieces: list[list[str | None]] = [[]]
        at = 0
        while at < len(pattern):
            character = pattern[at]
            if character == escape and pattern[at + 1 : at + 2] in ("%", "_", escape):
                at += 1
                pieces[-1].append(pattern[at])
            elif character == "%":
                pieces.append([])
            else:
                pieces[-1].append(None if character == "_" else character)
            at += 1
        self._first = _Piece(pieces[0])
        self._inner = [_Piece(piece) for piece in pieces[1:-1] if piece]
        self._last = _Piece(pieces[-1]) if len(pieces) > 1 else None
        self.slow_characters = sum(piece.length for piece in self._inner if piece.regex)

    def matches(self, text: str) -> bool:
        """Raises EvaluationFailed if it would have to search a text that is too long."""
        start, last = self._first.length, self._last
        if last is None:
            return len(text) == start and self._first.is_at(text, 0)
        end = len(text) - last.length
        if end < start or not self._first.is_at(text, 0) or not last.is_at(text, end):
            return False
        if self._inner and len(text) > TEXT_CHARACTERS_MAX:
            raise EvaluationFailed
        for piece in self._inner:
            if (found := piece.find(text, start, end)) < 0:
                return False
            start = found + piece.length
        return True
