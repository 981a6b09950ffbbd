"""Splits a command that is typed as one line, as health checks and telnet send it."""

from __future__ import annotations

import re

_WORD = re.compile(
    rb"""([^ \t\r\n"']*+)(?:"((?:\\.|[^"\\])*+)"(?!\S)|'((?:\\'|[^'])*+)'(?!\S)|(?!["']))\s*""",
    re.DOTALL,
)
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_SPECIAL = re.compile(rb"[\"'\v\f]")
_CONTROLS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_inline(line: bytes) -> list[bytes] | None:
    """Returns None if a quote is not closed, or is followed by something other than a space."""
    if not _SPECIAL.search(line):
        return line.split()
    words, line, at = [], line.lstrip(), 0
    while at < len(line):
        if (match := _WORD.match(line, at)) is None:
            return None
        plain, double, single = match.groups(b"")
        quoted = _ESCAPE.sub(_unescaped, double) if double else single.replace(b"\\'", b"'")
        words.append(plain + quoted)
        at = match.end()
    return words


def _unescaped(match: re.Match[bytes]) -> bytes:
    return bytes([int(match[1], 16)]) if match[1] else _CONTROLS.get(match[2], match[2])
