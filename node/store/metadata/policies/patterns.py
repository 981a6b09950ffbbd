"""Matches names against the regular expressions of policies, in bounded time."""

from __future__ import annotations

import re
from functools import lru_cache

import pcre2

PATTERN_BYTES_MAX = 1_000
PATTERN_STEPS_MAX = 10_000

# The step limit does not count the work of these, and a verb could raise the limit.
_UNBOUNDED = re.compile(r"\\[1-9gk]|\(\?(?:P[=>]|R|&|[+-]?[0-9])|\(\*")
_PLAIN_GROUP = re.compile(r"\([^()\[\\#]*\)")
_LITERAL_START = re.compile(r"(\^?)((?:(?:[A-Za-z0-9_/:@-]|\\[./:@_-])(?![*?{]))*)(?![\\(])")


class NamePattern:
    """Holds a compiled pattern. The engine is RabbitMQ's, whose patterns often have lookarounds.

    It counts steps instead of time, so all nodes get the same result. As in RabbitMQ, a name that
    needs too many steps does not match.
    """

    def __init__(self, text: str) -> None:
        """Raises ValueError."""
        if len(data := text.encode()) > PATTERN_BYTES_MAX:
            raise ValueError(f"is longer than {PATTERN_BYTES_MAX} bytes")
        if found := _UNBOUNDED.search(text):
            raise ValueError(f"has {found[0]}, but references and verbs are not supported")
        # An unanchored search would get the limit anew at every position.
        whole = b"(*LIMIT_MATCH=%d)(?s:.*?)(?:%b\\E)" % (PATTERN_STEPS_MAX, data)
        try:
            pcre2.compile(data, jit=False)  # Its brackets must not pair with those above.
            self._match = pcre2.compile(whole, jit=False).match
        except pcre2.LibraryError as error:
            raise ValueError(f"is not a regular expression: {error}") from None
        # Most names lack the text with which a pattern begins, and need no call of the engine.
        start = None if "|" in _PLAIN_GROUP.sub("", text) else _LITERAL_START.match(text)
        self._literal = start[2].replace("\\", "") if start else ""
        self._start = self._literal if start and start[1] else ""

    def occurs_in(self, name: str) -> bool:
        if self._literal not in name or not name.startswith(self._start):
            return False
        try:
            return self._match(name.encode(errors="replace")) is not None
        except pcre2.LibraryError:
            return False


compile_pattern = lru_cache(maxsize=4_096)(NamePattern)
