"""Compiles Redis's glob patterns, and matches a name against many of them."""

from __future__ import annotations

import re

from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps

PATTERN_BYTES_MAX = 1_024
# As in Redis, a class that is not closed extends to the end of the pattern.
# A token is a sequence of stars, a class, an escaped byte or a plain byte.
_TOKEN = re.compile(
    rb"\*+|\[(?P<negation>\^?)(?P<members>(?:\\.|[^\]]-.|[^\]])*+)\]?|\\.|.", re.DOTALL
)
# A member of a class is an escaped byte, a range or a plain byte.
_MEMBER = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


def compile_pattern(pattern: bytes) -> re.Pattern[bytes]:
    """Returns an expression for `fullmatch`. Its atomic groups keep many stars from causing
    exponential backtracking."""
    if len(pattern) > PATTERN_BYTES_MAX:
        text = f"a pattern may have {PATTERN_BYTES_MAX} bytes at most"
        raise RequestRefused("BAD_REQUEST", text)
    between_stars = [b""]
    for token in _TOKEN.finditer(pattern):
        if token[0].startswith(b"*"):
            between_stars.append(b"")
        elif token["members"] is not None:
            between_stars[-1] += _class(token["members"], is_negated=bool(token["negation"]))
        else:
            between_stars[-1] += b"." if token[0] == b"?" else re.escape(token[0][-1:])
    first, *others = between_stars
    middle = b"".join(b"(?>.*?%b)" % part for part in others[:-1])
    return re.compile(first + middle + (b".*" + others[-1] if others else b""), re.DOTALL)


def literal_start(pattern: bytes) -> bytes:
    """Returns the prefix of the pattern before its first special character."""
    return re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]


class GlobSet:
    """A set of patterns, which are tried one by one as in Redis. Patterns and names are Latin-1."""

    def __init__(self) -> None:
        self._compiled: dict[str, re.Pattern[bytes]] = {}

    def add(self, pattern: str) -> None:
        self._compiled[pattern] = compile_pattern(pattern.encode("latin-1"))

    def remove(self, pattern: str) -> None:
        del self._compiled[pattern]

    def matching(self, name: str) -> Steps[list[str]]:
        found = []
        data = name.encode("latin-1")
        for pattern in list(self._compiled):
            compiled = self._compiled.get(pattern)  # It may have been removed during a pause.
            if compiled and compiled.fullmatch(data):
                found.append(pattern)
            yield
        return found


def _class(members: bytes, *, is_negated: bool) -> bytes:
    """Translates a character class such as `[a-c_]`. A range may be written in either order."""
    ranges = b""
    for escaped, first, last, single in _MEMBER.findall(members):
        ends = first + last or escaped or single
        ranges += b"\\x%02x-\\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return (b"[^%b]" if is_negated else b"[%b]") % ranges
