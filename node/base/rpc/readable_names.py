"""Restores the names that users gave, in text for people.

Topics and subscriptions store such names as `node.store.metadata.topics.names` defines.
"""

from __future__ import annotations

import re
from collections.abc import Callable

_ESCAPED = re.compile(
    r"(?<![A-Za-z0-9._-])((?:[A-Za-z0-9_-]|\.[0-9A-F]{2}){1,196})"
    # A hash may cut the last escaped byte short.
    r"(?:\.esc|(?:\.[0-9A-F]?)?\.([0-9a-f]{64})\.sha)(?![A-Za-z0-9_-]|\.[A-Za-z0-9._-])"
)
_ESCAPED_BYTE = re.compile(rb"\.([0-9A-F]{2})")
_HASH_DIGITS_SHOWN = 8

# Takes a hashed name and the beginning that it has kept, and returns the whole name if it is known.
FindName = Callable[[str, str], str | None]


def readable(text: str, find: FindName | None = None) -> str:
    """Replaces each escaped name in the text. An unknown hashed name is abbreviated."""
    if ".esc" not in text and ".sha" not in text:
        return text

    def restore(match: re.Match[str]) -> str:
        data = _ESCAPED_BYTE.sub(lambda byte: bytes.fromhex(byte[1].decode()), match[1].encode())
        name = data.decode(errors="ignore")
        if match[2]:
            found = find(match[0], name) if find else None
            name = found or f"{name}…{match[2][:_HASH_DIGITS_SHOWN]}"
        elif name == match[1] or name.encode() != data:
            return match[0]  # No name is escaped like this, so it is a topic's own.
        return name if name.isprintable() else repr(name)

    return _ESCAPED.sub(restore, text)
