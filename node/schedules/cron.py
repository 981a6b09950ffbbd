"""Finds the times that match a cron expression."""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from node.rpc.errors import bad_request

CRON_BYTES_MAX = 500
_ZONE_LENGTH_MAX = 64
_FIELDS = 5


def next_match_ms(expression: str, time_zone: str, after_ms: int) -> int:
    """Returns the first later match, or 0 if 50 years have none. Raises RequestRefused."""
    if len(expression.encode()) > CRON_BYTES_MAX:
        raise bad_request("timing.cron", f"may have {CRON_BYTES_MAX} bytes")
    fields = ["*" if field == "?" else field for field in expression.split()]
    if len(fields) != _FIELDS:
        text = "needs five fields: minute, hour, day of the month, month and day of the week"
        raise bad_request("timing.cron", text)
    after = datetime.fromtimestamp(after_ms // 1000, _zone(time_zone))
    try:
        matches = CronSim(" ".join(fields), after)
    except CronSimError as error:
        raise bad_request("timing.cron", f"{str(error).lower()} in {expression!r}") from None
    # During an hour that the clocks repeat, a fixed time refers to the first pass.
    times_ms = (int(match.timestamp()) * 1000 for match in matches)
    return next((at_ms for at_ms in times_ms if at_ms > after_ms), 0)


def _zone(name: str) -> tzinfo:
    if not name:
        return UTC
    try:
        return ZoneInfo(name[: _ZONE_LENGTH_MAX + 1])
    except (ZoneInfoNotFoundError, ValueError, OSError):
        text = f"{name[:_ZONE_LENGTH_MAX]!r} is not an IANA time zone, such as Europe/Paris"
        raise bad_request("timing.time_zone", text) from None
