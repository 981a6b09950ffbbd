"""Computes the occurrences of a schedule from its timing and its progress, without I/O.

A *series* is an occurrence with its periodic repeats. A schedule has one series, or one for each
match of its cron expression, so several can overlap. An occurrence is *missed*, and is skipped, if
it is older than the *horizon* that `catch_up_ms` sets and a later one is due too. Without that
setting, a schedule that ends misses none.

`progress.series` lists the series that have begun, oldest first. Each has the time of its next
occurrence, and in `repeat` the number that follow it. `progress.next_series_at_ms` is the start of
the next series, or 0 if none follows.
"""

from __future__ import annotations

from copy import deepcopy

from node.base.rpc.errors import bad_request, check_within
from node.messaging.schedules.cron import next_match_ms
from node.v1.schedules_pb2 import ScheduleProgress, ScheduleSeries
from quorumq.v1.schedules_pb2 import ScheduleTiming

ENDLESS = -1  # the `repeat` of a series that never ends
INTERVAL_MS_MAX = 3_650 * 86_400_000
REPEAT_MAX = (1 << 53) - 1
# A shorter period than this allows only a limited number of repeats.
PERIOD_MS_MIN = 100
RAPID_REPEAT_MAX = 1_000
# For a schedule without an end, which a wrong clock or an old backup would turn into a flood.
CATCH_UP_MS = 86_400_000
# If more would overlap, the next one begins late, when the oldest has ended. Endless series would
# wait for ever, so there the oldest is dropped.
SERIES_MAX = 100
# As in cron, a clock that is set back further than this is being corrected. Schedules then follow
# the new time, instead of waiting for the old one.
CORRECTION_MS = 3 * 3_600_000
# These bound the time that one call of `plan` or `count_due` takes.
_SKIPS_PER_CALL = 200
_SEARCHES_PER_CALL = 50


def first_progress(timing: ScheduleTiming, now_ms: int) -> ScheduleProgress:
    """Returns the progress of a new schedule. Raises RequestRefused if the timing is not valid."""
    check_within("timing.delay_ms", timing.delay_ms, 0, INTERVAL_MS_MAX)
    check_within("timing.period_ms", timing.period_ms, 0, INTERVAL_MS_MAX)
    check_within("timing.catch_up_ms", timing.catch_up_ms, 0, INTERVAL_MS_MAX)
    check_within("timing.repeat", timing.repeat, 0, REPEAT_MAX)
    if timing.endless and timing.repeat:
        raise bad_request("timing.repeat", "cannot be combined with endless")
    if timing.period_ms < PERIOD_MS_MIN and (timing.endless or timing.repeat > RAPID_REPEAT_MAX):
        text = f"must be at least {PERIOD_MS_MIN} for more than {RAPID_REPEAT_MAX} repeats"
        raise bad_request("timing.period_ms", text)
    if timing.time_zone and not timing.cron:
        raise bad_request("timing.time_zone", "applies only to a cron expression")
    start_ms = now_ms
    if timing.cron:
        start_ms = next_match_ms(timing.cron, timing.time_zone, now_ms)
        if not start_ms:
            raise bad_request("timing.cron", f"{timing.cron!r} never matches")
    return ScheduleProgress(
        next_series_at_ms=start_ms + timing.delay_ms,
        transaction=1,
        batch_count=1,
        planned_at_ms=now_ms,
    )


def next_at_ms(progress: ScheduleProgress) -> int:
    """Returns when the next occurrence is due, or 0 if the schedule has finished."""
    times_ms = [series.next_at_ms for series in progress.series]
    if len(progress.series) < SERIES_MAX or progress.series[0].repeat == ENDLESS:
        times_ms.append(progress.next_series_at_ms)
    return min(filter(None, times_ms), default=0)


def is_corrected(earlier_ms: int, now_ms: int) -> bool:
    """Returns whether the clocks have been set far back since they showed the earlier time."""
    return now_ms < earlier_ms - CORRECTION_MS


class Timeline:
    """Moves through the occurrences in the order of their times, on a copy of the progress."""

    def __init__(self, timing: ScheduleTiming, progress: ScheduleProgress) -> None:
        self._timing = timing
        self.progress = deepcopy(progress)
        self._cron_searches = 0

    def take(self) -> tuple[int, int]:
        """Counts the next occurrence as published, and returns its number and its time."""
        progress = self.progress
        progress.last_at_ms = self._move_past_next()
        progress.published_count += 1
        return progress.published_count + progress.skipped_count, progress.last_at_ms

    def count_due(self, now_ms: int, count_max: int) -> int:
        """Counts the due occurrences without moving. It stops early after many cron searches."""
        ahead = Timeline(self._timing, self.progress)
        count = 0
        while count < count_max and 0 < next_at_ms(ahead.progress) <= now_ms:
            ahead._move_past_next()
            count += 1
            if ahead._cron_searches >= _SEARCHES_PER_CALL:
                break
        return count

    def plan(self, now_ms: int) -> None:
        """Skips missed occurrences, or follows a correction of the clocks."""
        if is_corrected(self.progress.planned_at_ms, now_ms):
            self._follow_corrected_clock(now_ms)
        self.progress.planned_at_ms = now_ms
        self._skip_missed(now_ms)

    def _follow_corrected_clock(self, now_ms: int) -> None:
        """Moves the planned times back with the clock. A cron expression is matched anew."""
        timing = self._timing
        progress = self.progress
        shift_ms = now_ms - progress.planned_at_ms
        for series in progress.series:
            series.next_at_ms += shift_ms
        if progress.next_series_at_ms:
            progress.next_series_at_ms += shift_ms
        if timing.cron:
            self._plan_next_cron_series(after_ms=now_ms)

    def has_missed(self, now_ms: int) -> bool:
        """Returns whether the next occurrence is to be skipped. The latest due one never is."""
        is_late = 0 < next_at_ms(self.progress) < self._horizon_ms(now_ms)
        if not is_late:
            return False
        ahead = Timeline(self._timing, self.progress)
        ahead._move_past_next()
        return 0 < next_at_ms(ahead.progress) <= now_ms

    def _skip_missed(self, now_ms: int) -> None:
        """Skips missed occurrences. After very many cron matches, some remain for the next call."""
        searches_max = self._cron_searches + _SEARCHES_PER_CALL
        for _ in range(_SKIPS_PER_CALL):
            if self._cron_searches >= searches_max or not self.has_missed(now_ms):
                return
            self._move_past_next()
            self.progress.skipped_count += 1
            for series in self.progress.series:
                self._skip_to_horizon(series, self._horizon_ms(now_ms))

    def _horizon_ms(self, now_ms: int) -> int:
        timing = self._timing
        if timing.HasField("catch_up_ms"):
            return now_ms - timing.catch_up_ms
        return now_ms - CATCH_UP_MS if timing.endless or timing.cron else 0

    def _skip_to_horizon(self, series: ScheduleSeries, horizon_ms: int) -> None:
        """Skips to the last occurrence of the series before the horizon."""
        if series.next_at_ms >= horizon_ms:
            return
        period_ms = self._timing.period_ms
        # Without a period, all repeats are due at the same time.
        count = (horizon_ms - 1 - series.next_at_ms) // period_ms if period_ms else series.repeat
        if series.repeat != ENDLESS:
            count = min(count, series.repeat)
            series.repeat -= count
        series.next_at_ms += count * period_ms
        self.progress.skipped_count += count

    def _move_past_next(self) -> int:
        """Moves past the next occurrence, and returns its time."""
        running = self.progress.series
        at_ms = next_at_ms(self.progress)
        assert at_ms, "the schedule has finished"
        if all(series.next_at_ms != at_ms for series in running):
            self._begin_series()
        index = next(index for index, series in enumerate(running) if series.next_at_ms == at_ms)
        series = running[index]
        if series.repeat:
            series.next_at_ms += self._timing.period_ms
            if series.repeat > 0:  # It is not ENDLESS.
                series.repeat -= 1
        else:
            del running[index]
        return at_ms

    def _begin_series(self) -> None:
        timing = self._timing
        progress = self.progress
        at_ms = progress.next_series_at_ms
        progress.next_series_at_ms = 0
        if len(progress.series) == SERIES_MAX:
            del progress.series[0]
        progress.series.add(next_at_ms=at_ms, repeat=ENDLESS if timing.endless else timing.repeat)
        if timing.cron:
            self._plan_next_cron_series(after_ms=at_ms - timing.delay_ms)

    def _plan_next_cron_series(self, after_ms: int) -> None:
        self._cron_searches += 1
        match_ms = next_match_ms(self._timing.cron, self._timing.time_zone, after_ms)
        self.progress.next_series_at_ms = match_ms + self._timing.delay_ms if match_ms else 0
