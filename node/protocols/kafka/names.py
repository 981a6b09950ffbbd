"""Maps Kafka's topic names and topic ids to quorumq's, and back.

The Kafka name `orders` is `default/orders`, and `team/orders` is the topic of that full name.
Topics whose name or namespace begins with `_` are internal, and have no Kafka name.
"""

from __future__ import annotations

import hashlib
import re
import uuid
from functools import lru_cache

from node.api.context import DEFAULT_NAMESPACE
from node.api.names import escape, unescape
from node.base.rpc.errors import RequestRefused

_NAME = re.compile(r"(?:([A-Za-z0-9.-][A-Za-z0-9._-]{0,199})/)?([A-Za-z0-9._-]{1,200})")
_CACHED_NAMES = 16_384


@lru_cache(maxsize=_CACHED_NAMES)
def topic_name(name: str) -> str:
    """Returns the full quorumq name for a Kafka name. Raises RequestRefused BAD_NAME."""
    match = _NAME.fullmatch(name)
    if match and match[1] != DEFAULT_NAMESPACE and match[2] not in (".", ".."):
        escaped = escape(match[2])
        if unescape(escaped) is not None:
            return f"{match[1] or DEFAULT_NAMESPACE}/{escaped}"
    raise RequestRefused(
        "BAD_NAME",
        f"{name[:250]!r} is not a topic name: use 1 to 200 characters of A-Za-z0-9._-,"
        " after NAMESPACE/ for a namespace other than the default",
    )


@lru_cache(maxsize=_CACHED_NAMES)
def kafka_name(full_name: str) -> str | None:
    """Reverses `topic_name`. Returns None if Kafka clients cannot name the topic."""
    namespace, _, escaped = full_name.partition("/")
    short = unescape(escaped)
    if short is None:
        return None
    name = short if namespace == DEFAULT_NAMESPACE else f"{namespace}/{short}"
    try:
        return name if topic_name(name) == full_name else None
    except RequestRefused:
        return None


@lru_cache(maxsize=_CACHED_NAMES)
def topic_uuid(topic_id: str) -> uuid.UUID:
    """Returns Kafka's id for a topic. It changes when the topic is deleted and created again."""
    digest = hashlib.blake2b(topic_id.encode(), digest_size=16).digest()
    # Kafka's tools print ids in base64, and would take a leading dash for an option.
    return uuid.UUID(bytes=bytes([digest[0] & 0x7F]) + digest[1:], version=4)
