"""Matches names against the regular expressions of policies, in bounded time."""

from __future__ import annotations

import re
from functools import lru_cache

import pcre2

PATTERN_BYTES_MAX = 1_000
PATTERN_STEPS_MAX = 10_000

# Backreferences and recursion, whose work the step limit does not count, and control verbs such as
# `(*LIMIT_MATCH)`, which could raise the limit.
_UNBOUNDED = re.compile(r"\\[1-9gk]|\(\?(?:P[=>]|R|&|[+-]?[0-9])|\(\*")
# A group without nested groups, classes, escapes or comments. A `|` in it has no effect outside it.
_PLAIN_GROUP = re.compile(r"\([^()\[\\#]*\)")
# An optional `^`, and then the literal characters that no quantifier makes optional.
_LITERAL_START = re.compile(r"(\^?)((?:(?:[A-Za-z0-9_/:@-]|\\[./:@_-])(?![*?{]))*)(?![\\(])")


class NamePattern:
    """A compiled pattern. It uses PCRE as RabbitMQ does, because policies often have lookarounds.

    It counts steps instead of time, so all nodes get the same result. As in RabbitMQ, a name that
    needs too many steps does not match.
    """

    def __init__(self, text: str) -> None:
        """Raises ValueError if the pattern is invalid, too long or unsupported."""
        data = text.encode()
        if len(data) > PATTERN_BYTES_MAX:
            raise ValueError(f"is longer than {PATTERN_BYTES_MAX} bytes")
        if found := _UNBOUNDED.search(text):
            raise ValueError(f"has {found[0]}, but references and verbs are not supported")
        # One anchored match with a leading `.*?`, as a search would reset the limit at every byte.
        whole = b"(*LIMIT_MATCH=%d)(?s:.*?)(?:%b\\E)" % (PATTERN_STEPS_MAX, data)
        try:
            pcre2.compile(data, jit=False)  # rejects parentheses that would pair with the wrapper's
            self._match = pcre2.compile(whole, jit=False).match
        except pcre2.LibraryError as error:
            raise ValueError(f"is not a regular expression: {error}") from None
        # Most names lack the text with which a pattern begins, and need no call of the engine.
        self._literal = ""  # Every matching name contains this,
        self._start = ""  # and begins with this.
        has_alternatives = "|" in _PLAIN_GROUP.sub("", text)
        start = None if has_alternatives else _LITERAL_START.match(text)
        if start:
            anchor, literal = start.groups()
            self._literal = literal.replace("\\", "")
            self._start = self._literal if anchor else ""

    def occurs_in(self, name: str) -> bool:
        if self._literal not in name or not name.startswith(self._start):
            return False
        try:
            return self._match(name.encode(errors="replace")) is not None
        except pcre2.LibraryError:
            return False


compile_pattern = lru_cache(maxsize=4_096)(NamePattern)
