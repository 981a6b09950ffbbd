"""Finds the times that match a cron expression."""

from __future__ import annotations

from calendar import monthrange
from collections.abc import Collection
from copy import copy
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from itertools import product
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from node.base.rpc.errors import bad_request

CRON_BYTES_MAX = 500
# An expression with this prefix combines its two day fields as ActiveMQ does. It is stored.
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
    fields = _parsed(standard, zone)
    after = datetime.fromtimestamp(after_ms // 1000, zone)
    if expression.startswith(ACTIVEMQ_PREFIX):
        if time_zone or min(fields.days) < 1 or not _plain_numbers(fields.weekdays):
            raise bad_request("timing.cron", f"takes no time zone, L or # after {ACTIVEMQ_PREFIX}")
        return int(_activemq_match(fields, after).timestamp()) * 1000
    if not _has_a_day(fields):
        return 0
    # CronSim is an iterator, so the cached one is copied and moved to the starting time.
    matches = copy(fields)
    matches.dt = after if matches.fixup_tz is None else after.replace(tzinfo=None)
    # During an hour that the clocks repeat, a fixed time refers to the first pass.
    times_ms = (int(match.timestamp()) * 1000 for match in matches)
    return next((at_ms for at_ms in times_ms if at_ms > after_ms), 0)


@lru_cache(maxsize=64)
def _parsed(expression: str, zone: tzinfo) -> CronSim:
    """Parses an expression. It is cached, because parsing can cost more than a search."""
    fields = ["*" if field == "?" else field for field in expression.split()]
    if len(fields) != _FIELDS:
        text = "needs five fields: minute, hour, day of the month, month and day of the week"
        raise bad_request("timing.cron", text)
    try:
        return CronSim(" ".join(fields), datetime.fromtimestamp(0, zone))
    except CronSimError as error:
        raise bad_request("timing.cron", f"{str(error).lower()} in {expression!r}") from None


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


def _activemq_match(fields: CronSim, after: datetime) -> datetime:
    """Returns the next match as ActiveMQ computes it, which need not satisfy both day fields.

    ActiveMQ steps toward a day that matches both, moves on to a listed month, steps once more, and
    accepts the day that it reaches.
    """
    start = after + timedelta(minutes=1)
    later = (
        time(hour, minute)
        for hour in sorted(fields.hours)
        if hour >= start.hour
        for minute in sorted(fields.minutes)
        if (hour, minute) >= (start.hour, start.minute)
    )
    time_today = next(later, None)
    day = start.date()
    if time_today is None:
        day += timedelta(days=1)
    day = _step_to_day(fields, day)
    if months := _distance(day.month, fields.months, 12):
        years, month = divmod(day.month - 1 + months, 12)
        day = date(day.year + years, month + 1, 1)
    day = _step_to_day(fields, day)
    if time_today is not None and day == start.date():
        return datetime.combine(day, time_today, UTC)
    return datetime.combine(day, time(min(fields.hours), min(fields.minutes)), UTC)


def _step_to_day(fields: CronSim, day: date) -> date:
    """Returns the nearest day that satisfies a day field which this day does not."""
    weekdays = [weekday % 7 for weekday in _plain_numbers(fields.weekdays)]
    distances = (
        _distance(day.isoweekday() % 7, weekdays, 7),
        _distance(day.day, fields.days, monthrange(day.year, day.month)[1]),
    )
    return day + timedelta(days=min(filter(None, distances), default=0))


def _distance(current: int, values: Collection[int], cycle: int) -> int:
    """Returns how far the next of the values is from `current`, wrapping around after `cycle`."""
    return min((one for one in values if one >= current), default=min(values) + cycle) - current


def _plain_numbers(values: Collection[object]) -> list[int]:
    """Returns the values of a field, or none if it has others than plain numbers."""
    numbers = [one for one in values if isinstance(one, int)]
    return numbers if len(numbers) == len(values) else []


def _zone(name: str) -> tzinfo:
    if not name:
        return UTC
    try:
        return ZoneInfo(name[: _ZONE_LENGTH_MAX + 1])
    except ZoneInfoNotFoundError, ValueError, OSError:
        text = f"{name[:_ZONE_LENGTH_MAX]!r} is not an IANA time zone, such as Europe/Paris"
        raise bad_request("timing.time_zone", text) from None
