"""Matches names against the regular expressions of policies and requests, in bounded time."""

from __future__ import annotations

import re
from bisect import bisect_left
from functools import lru_cache

import pcre2

PATTERN_BYTES_MAX = 1_000
PATTERN_STEPS_MAX = 10_000
UNSTORED_BYTES_MAX = 16_384
REPEATED_BYTES_MAX = 2_048  # what counted repetitions may add to a compiled pattern

_COMPILED_BYTES_MAX = 65_536  # PCRE2 refuses to compile more.
_STEPS_OF_LARGEST = 300  # the step limit of an UnstoredPattern of that size
_COPIES_MAX = 512

# Backreferences and recursion, whose work the step limit does not count, and control verbs such as
# `(*LIMIT_MATCH)`, which could raise the limit.
_UNBOUNDED = re.compile(r"\\[1-9gk]|\(\?(?:P[=>]|R|&|[+-]?[0-9])|\(\*")
_RECURSION_OR_VERB = re.compile(r"\\g[<']|\(\?(?:P>|R|&|[+-]?[0-9])|\(\*")
# `{n}`, `{n,}` or `{n,m}`, but not a character code such as `\o{101}`.
_COUNTS = re.compile(rb"(?<!\\[oux])\{\s*([0-9]+)\s*(?:,[0-9\s]*)?\}")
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
        self._match = _compiled(data, PATTERN_STEPS_MAX).match
        # Most names lack the text with which a pattern begins, and need no call of the engine.
        self._literal = literal_start(text)  # Every matching name contains this,
        self._start = self._literal if text.startswith("^") else ""  # and begins with this.

    def occurs_in(self, name: str) -> bool:
        if self._literal not in name or not name.startswith(self._start):
            return False
        try:
            return self._match(name.encode(errors="replace")) is not None
        except pcre2.LibraryError:
            return False


compile_pattern = lru_cache(maxsize=4_096)(NamePattern)


def literal_start(text: str) -> str:
    """Returns a text, possibly empty, with which every match of the pattern begins."""
    has_alternatives = "|" in _PLAIN_GROUP.sub("", text)
    start = None if has_alternatives else _LITERAL_START.match(text)
    return start[2].replace("\\", "") if start else ""


def check_new_pattern(text: str) -> None:
    """Raises ValueError unless a request may introduce this NamePattern. Stored ones are exempt.

    PCRE2 compiles `(?:\\B){6000}` into 6,000 copies of the group, and runs through all of them in
    one step, so the step limit does not bound the time. Optional copies count as a step each.
    """
    NamePattern(text)
    data = text.encode()
    required = _COUNTS.sub(rb"{\1}", data)
    unrepeated = _COUNTS.sub(lambda counts: b"{%d}" % min(int(counts[1]), 1), data)
    if required == unrepeated:
        return
    if _compiled_bytes(required) - _compiled_bytes(unrepeated) > REPEATED_BYTES_MAX:
        raise ValueError("repeats a group too often; lower the count in braces, or use + instead")


class TooManySteps(Exception):
    """It is unknown whether the pattern occurs in the name."""


class UnstoredPattern:
    """A pattern that serves one request. It may be longer than a policy's, and have backreferences.

    One step can run through the whole compiled pattern, which a short text such as `(?:\\B){6000}`
    makes large. So the larger the compiled pattern is, the fewer steps it gets.
    """

    def __init__(self, text: str, *, ignores_case: bool = False) -> None:
        """Raises ValueError if the pattern is invalid, too long or unsupported."""
        data = text.encode()
        if len(data) > UNSTORED_BYTES_MAX:
            raise ValueError(f"is longer than {UNSTORED_BYTES_MAX} bytes")
        if found := _RECURSION_OR_VERB.search(text):
            raise ValueError(f"has {found[0]}, but recursion and verbs are not supported")
        steps = _STEPS_OF_LARGEST * _copies_that_compile(data)
        flags = pcre2.IGNORECASE if ignores_case else pcre2.NOFLAG
        self._match = _compiled(data, steps, flags).match

    def occurs_in(self, name: str) -> bool:
        """Raises TooManySteps."""
        try:
            return self._match(name.encode(errors="replace")) is not None
        except pcre2.LibraryError:
            raise TooManySteps from None


def _compiled(data: bytes, steps: int, flags: int = 0) -> pcre2.Pattern:
    # One anchored match with a leading `.*?`, as a search would reset the limit at every byte.
    whole = b"(*LIMIT_MATCH=%d)(?s:.*?)(?:%b\\E)" % (steps, data)
    try:
        pcre2.compile(data, jit=False)  # rejects parentheses that would pair with the wrapper's
        return pcre2.compile(whole, flags, jit=False)
    except pcre2.LibraryError as error:
        raise ValueError(f"is not a regular expression: {error}") from None


def _compiled_bytes(data: bytes) -> int:
    """Returns an upper estimate of a compiled pattern's size."""
    return _COMPILED_BYTES_MAX // _copies_that_compile(data)


def _copies_that_compile(data: bytes) -> int:
    """Measures a compiled pattern, whose size the library does not report. Returns at least 1."""

    def is_too_many(copies: int) -> bool:
        try:
            pcre2.compile(b"(?:%b\\E){%d}" % (data, copies), jit=False)
        except pcre2.LibraryError:
            return True
        return False

    most = min(_COPIES_MAX, _COMPILED_BYTES_MAX // (len(data) + 1))
    return 1 + bisect_left(range(2, most + 1), True, key=is_too_many)
