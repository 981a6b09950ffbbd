"""Finds the times that match a cron expression."""

from __future__ import annotations

from calendar import monthrange
from copy import copy
from datetime import UTC, date, datetime, tzinfo
from functools import lru_cache
from itertools import product
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from node.base.rpc.errors import bad_request

CRON_BYTES_MAX = 500
# With this prefix, a day must match both day fields, instead of either. It is stored.
ACTIVEMQ_PREFIX = "activemq:"
_ZONE_LENGTH_MAX = 64
_FIELDS = 5
_YEARS = range(2000, 2028)  # These include every calendar that a year can have.


def next_match_ms(expression: str, time_zone: str, after_ms: int) -> int:
    """Returns the first later match, or 0 if 50 years have none. Raises RequestRefused."""
    standard = expression.removeprefix(ACTIVEMQ_PREFIX)
    if len(standard.encode()) > CRON_BYTES_MAX:
        raise bad_request("timing.cron", f"may have {CRON_BYTES_MAX} bytes")
    zone = _zone(time_zone)
    fields = _parsed(standard, zone, needs_both_days=expression.startswith(ACTIVEMQ_PREFIX))
    after = datetime.fromtimestamp(after_ms // 1000, zone)
    if not _has_a_day(fields):
        return 0
    # CronSim is an iterator, so the cached one is copied and moved to the starting time.
    matches = copy(fields)
    matches.dt = after if matches.fixup_tz is None else after.replace(tzinfo=None)
    # During an hour that the clocks repeat, a fixed time refers to the first pass.
    times_ms = (int(match.timestamp()) * 1000 for match in matches)
    return next((at_ms for at_ms in times_ms if at_ms > after_ms), 0)


@lru_cache(maxsize=64)
def _parsed(expression: str, zone: tzinfo, *, needs_both_days: bool) -> CronSim:
    """Parses an expression. It is cached, because parsing can cost more than a search."""
    fields = ["*" if field == "?" else field for field in expression.split()]
    if len(fields) != _FIELDS:
        text = "needs five fields: minute, hour, day of the month, month and day of the week"
        raise bad_request("timing.cron", text)
    try:
        parsed = CronSim(" ".join(fields), datetime.fromtimestamp(0, zone))
    except CronSimError as error:
        raise bad_request("timing.cron", f"{str(error).lower()} in {expression!r}") from None
    parsed.day_and |= needs_both_days
    return parsed


@lru_cache(maxsize=64)
def _has_a_day(fields: CronSim) -> bool:
    """Returns whether any date matches. It tries each of the 28 forms that a month can have, since
    a search of 50 years would block the event loop."""
    seen = set()
    for year, month in product(_YEARS, fields.months):
        first_weekday, days = monthrange(year, month)
        if (first_weekday, days) not in seen:
            seen.add((first_weekday, days))
            if any(fields.match_day(date(year, month, day)) for day in range(1, days + 1)):
                return True
    return False


def _zone(name: str) -> tzinfo:
    if not name:
        return UTC
    try:
        return ZoneInfo(name[: _ZONE_LENGTH_MAX + 1])
    except ZoneInfoNotFoundError, ValueError, OSError:
        text = f"{name[:_ZONE_LENGTH_MAX]!r} is not an IANA time zone, such as Europe/Paris"
        raise bad_request("timing.time_zone", text) from None
