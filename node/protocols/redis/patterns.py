"""Compiles the glob patterns of KEYS, SCAN and CONFIG GET."""

from __future__ import annotations

import re

from node.protocols.redis.handlers import CommandError

PATTERN_BYTES_MAX = 1_024
# As in Redis, a class that is not closed extends to the end of the pattern.
_TOKEN = re.compile(rb"\*+|\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\.|.", re.DOTALL)
_MEMBER = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


def compile_pattern(pattern: bytes) -> re.Pattern[bytes]:
    """Returns an expression for `fullmatch`. Its atomic groups keep many stars from causing
    exponential backtracking."""
    if len(pattern) > PATTERN_BYTES_MAX:
        raise CommandError(f"ERR a pattern may have {PATTERN_BYTES_MAX} bytes at most")
    between_stars = [b""]
    for token in _TOKEN.finditer(pattern):
        if token[0].startswith(b"*"):
            between_stars.append(b"")
        elif token[2] is not None:
            between_stars[-1] += _class(token[2], is_negated=bool(token[1]))
        else:
            between_stars[-1] += b"." if token[0] == b"?" else re.escape(token[0][-1:])
    first, *others = between_stars
    middle = b"".join(b"(?>.*?%b)" % part for part in others[:-1])
    return re.compile(first + middle + (b".*" + others[-1] if others else b""), re.DOTALL)


def literal_start(pattern: bytes) -> bytes:
    """Returns a beginning of everything that the pattern matches."""
    return re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]


def _class(members: bytes, *, is_negated: bool) -> bytes:
    ranges = b""
    for escaped, first, last, single in _MEMBER.findall(members):
        ends = first + last or (escaped or single) * 2
        ranges += b"\\x%02x-\\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return (b"[^%b]" if is_negated else b"[%b]") % ranges
