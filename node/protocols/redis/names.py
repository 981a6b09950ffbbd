"""Maps the names of keys and groups, which are any bytes, to valid names and back."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from contextlib import suppress

from node.api.context import DEFAULT_NAMESPACE
from node.api.names import NAME_BYTES_MAX, escape, unescape
from node.protocols.redis.handlers import CommandError

KEY_BYTES_MAX = 1_024
# Prefixes for the keys that `escape` would refuse.
_BINARY = "\0b"  # followed by the key, decoded as Latin-1
_LONG = "\0h"  # followed by the key's SHA-256


def namespace_of_database(database: int, redis_databases: Sequence[str]) -> str:
    named = redis_databases or (DEFAULT_NAMESPACE,)
    return named[database] if database < len(named) else f"db{database}"


def name_of(key: bytes) -> str:
    """Returns the name of the topic or subscription, without a namespace."""
    if 0 < len(key) <= NAME_BYTES_MAX and key[0]:
        with suppress(UnicodeDecodeError):
            return escape(key.decode())
    if len(key) > KEY_BYTES_MAX:
        raise CommandError(f"ERR the name of a key or group may have {KEY_BYTES_MAX} bytes at most")
    text = _BINARY + key.decode("latin-1")
    if len(text.encode()) > NAME_BYTES_MAX:
        text = _LONG + hashlib.sha256(key).hexdigest()
    return escape(text)


def text_starts(start: bytes) -> list[str]:
    """Returns the prefixes of unescaped topic names to search for keys that begin with `start`."""
    # What follows `#` may be the number of a partition.
    return [re.split(rb"[\0#\x80-\xff]", start, maxsplit=1)[0].decode(), "\0"]


def key_of(name: str) -> bytes | None:
    """Reverses `name_of`. Returns None for a hashed name, and for one that it never returns."""
    if (text := unescape(name)) is None:
        return None
    is_binary = text.startswith(_BINARY)
    key = text.removeprefix(_BINARY).encode("latin-1", "replace") if is_binary else text.encode()
    return key if name_of(key) == name else None
