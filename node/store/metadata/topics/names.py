"""Maps the names of other protocols, such as `celery@host`, to valid topic names and back."""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from functools import lru_cache

from node.base.rpc.errors import RequestRefused
from node.store.metadata.topics.model import is_short_name, is_topic_name

NAME_BYTES_MAX = 1_000
DEAD_LETTER_QUEUE = "ActiveMQ.DLQ"  # of JMS and STOMP clients, in each namespace
SEPARATOR = "::"  # in TOPIC::SUBSCRIPTION, as in the queue names of ActiveMQ Artemis

_ESCAPED = ".esc"
_HASHED = ".sha"
_LENGTH_MAX = 200
_UNSAFE_BYTE = re.compile(rb"\A_|[^A-Za-z0-9_-]")
_ESCAPED_BYTE = re.compile(rb"\.([0-9A-F]{2})")
_CONTINUATION_BYTE = re.compile(r"\.[89AB][0-9A-F]")  # of UTF-8
# The incomplete `.XX` that can remain where a long name was cut before its hash.
_CUT_BYTE = re.compile(r"\.[0-9A-F]?(?=\.[0-9a-f]{64}\.sha\Z)")


@lru_cache(maxsize=4_096)
def escape(name: str) -> str:
    """Returns a valid name without a namespace, which no other input maps to.

    A valid name stays as it is, unless it begins with `_` or has one of the two reserved suffixes.
    In other names each unsafe byte becomes `.XX`, and the suffix is `.esc`. If that is too long,
    its end is replaced by a hash and `.sha`. The beginning is kept, so that ACL prefixes match.
    Raises RequestRefused BAD_NAME.
    """
    if is_short_name(name) and not name.startswith("_") and not name.endswith((_ESCAPED, _HASHED)):
        return name
    data = b""
    with suppress(UnicodeEncodeError):
        data = name.encode()
    if not 1 <= len(data) <= NAME_BYTES_MAX:
        raise RequestRefused("BAD_NAME", f"a name must have 1 to {NAME_BYTES_MAX} bytes of UTF-8")
    escaped = _UNSAFE_BYTE.sub(lambda byte: b".%02X" % ord(byte[0]), data).decode()
    if len(escaped) + len(_ESCAPED) <= _LENGTH_MAX:
        return escaped + _ESCAPED
    suffix = f".{hashlib.sha256(data).hexdigest()}{_HASHED}"
    return escaped[: _LENGTH_MAX - len(suffix)] + suffix


def unescape(escaped: str) -> str | None:
    """Reverses `escape`. Returns None for a hashed name, and for one that it never returns."""
    name = readable_start(escaped) if escaped.endswith(_ESCAPED) else escaped
    return name if name and escape(name) == escaped else None


def readable_start(escaped: str) -> str:
    """Returns the original of an escaped name, or the beginning of it that a hashed name keeps."""
    if not escaped.endswith((_ESCAPED, _HASHED)):
        return escaped
    suffix_dots = 1 if escaped.endswith(_ESCAPED) else 2  # `.esc`, or `.HASH.sha`
    data = escaped.rsplit(".", suffix_dots)[0].encode()
    data = _ESCAPED_BYTE.sub(lambda match: bytes.fromhex(match[1].decode()), data)
    return data.decode(errors="replace")


def given_start(resource: str) -> str:
    """Restores as much of the name in `[NAMESPACE/]NAME` as is certain. A name that `escape` has
    not produced stays as it is."""
    if not resource.endswith((_ESCAPED, _HASHED)):
        return resource
    namespace, slash, name = resource.rpartition("/")
    if not is_short_name(name):
        return resource
    if name.endswith(_HASHED) and len(name) == _LENGTH_MAX:
        return namespace + slash + readable_start(_CUT_BYTE.sub("", name))
    return namespace + slash + (unescape(name) or name)


def splits_escape(resource: str, length: int) -> bool:
    """Returns whether the first `length` characters of `[NAMESPACE/]NAME` end within something that
    `escape` has written. `shop.` does in `shop.3Apay.esc`, and is thus no prefix of `shop:pay`."""
    if length >= len(resource) or given_start(resource) == resource:
        return False
    start = resource.rfind("/") + 1
    suffix_dots = 1 if resource.endswith(_ESCAPED) else 2
    if length > len(resource.rsplit(".", suffix_dots)[0]):
        return True
    is_within_byte = "." in resource[start:length][-2:]
    is_within_character = _CONTINUATION_BYTE.match(resource, length) is not None
    return is_within_byte or is_within_character


def full_name(name: str) -> str:
    """Returns the name in the form `namespace/name`. Raises RequestRefused BAD_NAME."""
    full = name if "/" in name else f"default/{name}"
    if not is_topic_name(full):
        raise RequestRefused(
            "BAD_NAME", f"{name!r} is not a topic name: [namespace/]name of A-Za-z0-9._-"
        )
    return full
