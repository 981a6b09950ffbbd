"""Spells the values of protobuf fields as the command line and definitions files do."""

from __future__ import annotations

import json

from google.protobuf.descriptor import EnumDescriptor

# In these fields, 0 removes the limit. In others, such as length_max, it is the strictest one.
OPTIONAL_LIMITS = (
    *("retention_ms", "retention_bytes", "local_retention_ms", "local_retention_bytes"),
    *("dedup_window_ms", "failed_attempts_max", "lease_ms", "lease_total_ms_max", "idle_expiry_ms"),
    *("consumer_prefetch", "channel_prefetch"),
)
UNLIMITED = "unlimited"  # One word, like the 0, so that the later columns keep their numbers.


def is_unlimited(field: str | None, text: object) -> bool:
    """Returns whether a user has typed the word that a table shows for a 0 in this field."""
    return text == UNLIMITED and field in OPTIONAL_LIMITS


def enum_name(enum: EnumDescriptor, number: int) -> str:
    """Returns the name without its prefix, such as ACTIVE for NODE_STATE_ACTIVE."""
    value = enum.values_by_number.get(number)
    if value is None:
        return str(number)
    # NodeState becomes NODE_STATE.
    prefix = "".join(f"_{c}" if c.isupper() else c.upper() for c in enum.name).lstrip("_")
    return value.name.removeprefix(f"{prefix}_")


def printable(text: str) -> str:
    """Quotes and escapes the text as JSON does, if it has unprintable characters."""
    if text.isprintable():
        return text
    quoted = json.dumps(text, ensure_ascii=False)  # leaves some control characters as they are
    return "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in quoted)
