"""Formats times, durations and sizes for people, by the names of their fields."""

from __future__ import annotations

from datetime import datetime

from node.base.field_text import OPTIONAL_LIMITS, UNLIMITED
from node.base.units import shown_bytes as shown_bytes
from node.base.units import shown_duration, shown_size

_TIME_ENDINGS = ("_at_ms", "timestamp_ms", "_time_ms", "until_ms", "now_ms")
# Offsets have no separators, so that they can be pasted into a command.
_OFFSET_WORDS = frozenset(("offset", "position", "floor"))
# These fields are measured, so they are rounded. Other durations are settings.
_MEASURED = frozenset(("oldest", "silent", "remaining", "age", "skew", "uptime"))


def shown_quantity(field: str, value: int) -> str | None:
    """Returns None for a plain number, which has no unit and is not an offset."""
    if value == 0 and field in OPTIONAL_LIMITS:
        return UNLIMITED
    words = field.split("_")
    if words[-1] in _OFFSET_WORDS:
        return str(value)
    if field.endswith(_TIME_ENDINGS):
        return shown_time(value)
    if "ms" in words:
        return shown_duration(value, is_exact=_MEASURED.isdisjoint(words))
    if "bytes" in words:
        return shown_size(value) + ("/s" if "per" in words else "")
    return None


def shown_time(ms: int) -> str:
    """Returns the local time, or "-" for 0. A number that is no time, which producers may send,
    stays a number."""
    if not ms:
        return "-"
    try:
        moment = datetime.fromtimestamp(ms / 1000).astimezone()
    except ValueError, OverflowError, OSError:
        return str(ms)
    return moment.isoformat(sep=" ", timespec="milliseconds")
