"""Matches the patterns of LIKE without backtracking.

The `%` signs cut a pattern into pieces of fixed length. The first and the last piece are anchored,
and the leftmost occurrence of each piece between them is always a right choice.

A piece is searched with `str.find` if it is short and has no `_`, with bit sets if it has `_` and
the text is long, and otherwise with a regular expression. Clients choose both pattern and text, so
the worst case matters.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache, cached_property, lru_cache, reduce
from operator import and_

from node.base.filters.selector.operations import TEXT_CHARACTERS_MAX, EvaluationFailed

# `str.find` may compare a whole piece at every position, and a regular expression without `.` never
# does. It takes long to compile, so it is used only from this length on.
_LINEAR_LENGTH_MIN = 16
# A regular expression with `.` is faster than bit sets only for this many steps.
_REGEX_STEPS_MAX = 2_000
# `data.translate(_BITS[byte])` gives "1" where the data has that byte, and "0" elsewhere.
_BITS = [b"0" * byte + b"1" + b"0" * (255 - byte) for byte in range(256)]


class _Piece:
    """The part of a pattern between two `%`. A gap is a `_`, and is None in `characters`.

    A search takes at most `steps` for each position of a text.
    """

    def __init__(self, characters: list[str | None]) -> None:
        self.length = len(characters)
        self.has_gaps = None in characters
        self._text = "".join(filter(None, characters))
        self._characters = characters

    @cached_property
    def _regex(self) -> re.Pattern[str]:
        parts = (
            "." if character is None else re.escape(character) for character in self._characters
        )
        return re.compile("".join(parts), re.DOTALL)

    def is_at(self, text: str, start: int) -> bool:
        if self.has_gaps:
            return self._regex.match(text, start) is not None
        return text.startswith(self._text, start)

    def find(self, text: str, start: int, end: int) -> int:
        if not self.has_gaps and self.length < _LINEAR_LENGTH_MIN:
            return text.find(self._text, start, end)
        if self.has_gaps and (end - start) * self.length > _REGEX_STEPS_MAX:
            return self._find_with_bit_sets(text[start:end], start)
        found = self._regex.search(text, start, end)
        return -1 if found is None else found.start()

    def _find_with_bit_sets(self, text: str, base: int) -> int:
        """Finds the piece by a bit-parallel search. Returns `base` plus its position, or -1.

        Each position of the text is a bit of an integer, the first being the highest. `candidates`
        begins as all positions at which the piece fits. Each character of the piece then keeps
        those where the text has that character at the right offset.
        """
        if len(text) < self.length:
            return -1
        last_fitting = 1 << (self.length - 1)
        candidates = (1 << len(text)) - last_fitting  # That bit and all higher ones.
        occurrences = _occurrences_in(text)
        for offset, character in enumerate(self._characters):
            if character is not None:
                candidates &= occurrences(character) << offset
                if not candidates:
                    return -1
        leftmost = len(text) - candidates.bit_length()
        return base + leftmost


@lru_cache(maxsize=4)
def _occurrences_in(text: str) -> Callable[[str], int]:
    """Returns a function that gives the positions of a character as bits."""
    # Plane n holds byte n of every code point. A character is where all its bytes match.
    if text.isascii():
        planes = [text.encode()]
    else:
        units = text.encode("utf-32-le", "surrogatepass")
        planes = [units[0::4], units[1::4], units[2::4]]

    @cache
    def of_byte(plane: int, byte: int) -> int:
        return int(planes[plane].translate(_BITS[byte]), 2)

    def of_character(character: str) -> int:
        if character not in text:
            return 0
        code = ord(character).to_bytes(3, "little")
        return reduce(and_, (of_byte(plane, code[plane]) for plane in range(len(planes))))

    return cache(of_character)


def _split(pattern: str, escape: str | None) -> list[list[str | None]]:
    """Splits a pattern at each `%`, resolves its escapes, and turns each `_` into None."""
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
    return pieces


class LikePattern:
    """A compiled LIKE pattern. `escape` is special only before `%`, `_` and itself.

    `slow_characters` counts the characters that may be compared at every position of a text.
    """

    def __init__(self, pattern: str, escape: str | None) -> None:
        pieces = _split(pattern, escape)
        self._first = _Piece(pieces[0])
        self._inner = [_Piece(piece) for piece in pieces[1:-1] if piece]
        self._last = _Piece(pieces[-1]) if len(pieces) > 1 else None
        self.slow_characters = sum(piece.length for piece in self._inner if piece.has_gaps)

    def matches(self, text: str) -> bool:
        """Raises EvaluationFailed if the text is too long."""
        start = self._first.length
        last = self._last
        if last is None:  # The pattern has no `%`.
            return len(text) == start and self._first.is_at(text, 0)
        end = len(text) - last.length
        if end < start or not self._first.is_at(text, 0) or not last.is_at(text, end):
            return False
        if self._inner and len(text) > TEXT_CHARACTERS_MAX:
            raise EvaluationFailed
        for piece in self._inner:
            found = piece.find(text, start, end)
            if found < 0:
                return False
            start = found + piece.length
        return True
