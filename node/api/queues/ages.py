"""Reads and writes RabbitMQ's notation for the age of a stream's messages."""

from __future__ import annotations

import re

from node.base.records.ingest import NUMBER_MAX

_DAY_MS = 86_400_000
_AGE_UNITS = {
    **{"Y": 365 * _DAY_MS, "M": 30 * _DAY_MS, "D": _DAY_MS},
    **{"h": 3_600_000, "m": 60_000, "s": 1_000},
}
_AGE = re.compile(r"0*([1-9][0-9]{0,19})([YMDhms])")


def parse_age_ms(text: str) -> int | None:
    """Reads an age such as `7D`. Returns None if it is invalid."""
    if (age := _AGE.fullmatch(text)) is None:
        return None
    return min(int(age[1]) * _AGE_UNITS[age[2]], NUMBER_MAX // 1_000 * 1_000)


def format_age(age_ms: int) -> str:
    """Takes a whole number of seconds."""
    unit = next(unit for unit in "Dhms" if age_ms % _AGE_UNITS[unit] == 0)
    return f"{age_ms // _AGE_UNITS[unit]}{unit}"
