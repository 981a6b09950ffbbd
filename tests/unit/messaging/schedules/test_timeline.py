"""Checks the times of occurrences, and which of them are skipped."""

from datetime import datetime
from random import Random

import pytest

from node.base.rpc.errors import RequestRefused
from node.messaging.schedules.cron import next_match_ms
from node.messaging.schedules.timeline import SERIES_MAX, Timeline, first_progress, next_at_ms
from quorumq.v1.schedules_pb2 import ScheduleTiming

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000


def ms(text):
    return int(datetime.fromisoformat(text).timestamp() * 1000)


START = ms("2026-03-02T10:00:30Z")  # a Monday


def timeline(**fields):
    timing = ScheduleTiming(**fields)
    return Timeline(timing, first_progress(timing, START))


def offsets(line, count):
    return [line.take()[1] - START for _ in range(count) if next_at_ms(line.progress)]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [0]),
        ({"delay_ms": 5, "period_ms": 7}, [5]),
        ({"delay_ms": 5, "period_ms": 7, "repeat": 2}, [5, 12, 19]),
        ({"repeat": 2}, [0, 0, 0]),
        ({"period_ms": 100, "endless": True}, [0, 100, 200, 300, 400]),
        ({"cron": "*/2 * * * *"}, [90_000 + 2 * MINUTE * n for n in range(5)]),
        (
            {"cron": "* * * * *", "delay_ms": 1, "period_ms": 2, "repeat": 1},
            [30_001, 30_003, 90_001, 90_003, 150_001],
        ),
        (
            {"cron": "* * * * *", "period_ms": 70_000, "repeat": 1},
            [30_000, 90_000, 100_000, 150_000, 160_000],
        ),
    ],
)
def test_occurrences_follow_the_timing(fields, expected):
    assert offsets(timeline(**fields), 5) == expected


@pytest.mark.parametrize(
    ("expression", "zone", "after", "expected"),
    [
        ("0 9 * * MON-FRI", "", "2026-03-06T09:00:00Z", "2026-03-09T09:00:00Z"),
        ("0 0 ? * 0", "", "2026-03-02T00:00:00Z", "2026-03-08T00:00:00Z"),
        ("0 0 13 * 5", "", "2026-03-02T00:00:00Z", "2026-03-06T00:00:00Z"),  # either day
        ("0 0 29 2 *", "", "2026-03-02T00:00:00Z", "2028-02-29T00:00:00Z"),
        ("0 0 L * *", "", "2026-02-02T00:00:00Z", "2026-02-28T00:00:00Z"),
        # The clocks skip 02:30 in March, and show it twice in October.
        ("30 2 * * *", "Europe/Paris", "2026-03-28T12:00:00Z", "2026-03-29T01:00:00Z"),
        ("30 2 * * *", "Europe/Paris", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"),
        ("30 2 * * *", "Europe/Paris", "2026-10-25T01:10:00Z", "2026-10-26T01:30:00Z"),
        ("30 * * * *", "Europe/Paris", "2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z"),
    ],
)
def test_the_next_match(expression, zone, after, expected):
    assert next_match_ms(expression, zone, ms(after)) == ms(expected)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"delay_ms": -1}, "delay_ms"),
        ({"delay_ms": 1 << 60}, "delay_ms"),
        ({"catch_up_ms": -1}, "catch_up_ms"),
        ({"period_ms": 100, "repeat": 2, "endless": True}, "repeat"),
        ({"period_ms": 99, "endless": True}, "at least 100"),
        ({"period_ms": 99, "repeat": 1_001}, "at least 100"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "60 * * * *"}, "bad minute"),
        ({"cron": "0," * 300 + "0 * * * *"}, "500 bytes"),
        ({"cron": "0 0 */31 2 1#5"}, "never matches"),
        ({"cron": "0 0 */31,L,LW * 1#2,2#3"}, "never matches"),
        ({"cron": "activemq:0 0 31 2 1"}, "never matches"),
        ({"time_zone": "UTC"}, "only to a cron"),
        ({"cron": "* * * * *", "time_zone": "Europe"}, "not an IANA"),
        ({"cron": "* * * * *", "time_zone": "../UTC"}, "not an IANA"),
    ],
)
def test_a_bad_timing_is_refused(fields, message):
    with pytest.raises(RequestRefused, match=f"^BAD_REQUEST: .*{message}"):
        timeline(**fields)


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("0 9 1-31 * 3", "2027-01-06 2027-01-13 2027-01-20 2027-01-27 2027-02-03"),
        ("0 9 1-7 * 1", "2027-01-04 2027-02-01 2027-03-01 2027-04-05 2027-05-03"),
        ("0 9 13 * 5", "2027-08-13 2028-10-13"),
        ("0 9 1,15 * 1-5", "2027-01-01 2027-01-15 2027-02-01 2027-02-15 2027-03-01"),
        ("0 9 29 2 1", "2044-02-29 2072-02-29 2112-02-29"),
    ],
)
def test_a_day_of_activemq_matches_both_day_fields(expression, days):
    at_ms = ms("2027-01-01T00:00Z")
    for day in days.split():
        at_ms = next_match_ms(f"activemq:{expression}", "", at_ms)
        assert at_ms == ms(f"{day}T09:00Z")


def test_catching_up_takes_a_bounded_number_of_searches_per_call():
    line = timeline(cron="0,59 * * * *", catch_up_ms=0)
    now_ms = next_at_ms(line.progress) + 365 * DAY
    line.plan(now_ms)
    assert 0 < line.progress.skipped_count <= 50
    assert line.count_due(now_ms, 500) == 50


def test_random_expressions_are_refused_or_match_later():
    random, accepted = Random(1), 0
    pieces = ["*", "*", "1", "2", "5", "31", "/", "-", ",", "L", "W", "#", "?", "MON", "0", "²"]
    for _ in range(3_000):
        fields = ["*"] * 5
        fields[random.randrange(5)] = "".join(random.choices(pieces, k=random.randint(1, 4)))
        try:
            assert next_match_ms(" ".join(fields), "", START) > START
            accepted += 1
        except RequestRefused as refused:
            assert refused.reason == "BAD_REQUEST"  # noqa: PT017
    assert accepted > 100


def caught_up(line, now_ms):
    while line.has_missed(now_ms):
        line.plan(now_ms)
    return line


def test_skipping_agrees_with_a_list_of_all_occurrences():
    random = Random(2)
    for _ in range(60):
        fields = {
            "delay_ms": random.choice([0, 45_000]),
            "period_ms": random.choice([0, 7_000, MINUTE, 100_000]),
            "repeat": random.choice([0, 1, 5]),
            "cron": random.choice(["", "* * * * *", "*/7 * * * *"]),
            "catch_up_ms": random.choice([0, 10_000, 5 * MINUTE]),
        }
        every, now = offsets(timeline(**fields), 130), random.randrange(15 * MINUTE)
        late = sum(at < now - fields["catch_up_ms"] for at in every)
        skipped = min(late, max(0, sum(at <= now for at in every) - 1))
        line = caught_up(timeline(**fields), START + now)
        assert line.progress.skipped_count == skipped, (fields, now)
        assert offsets(line, 5) == every[skipped : skipped + 5], (fields, now)


def test_years_of_a_short_period_are_skipped_in_one_step():
    line = timeline(period_ms=100, endless=True)
    line.plan(START + 1_000 * DAY)
    assert line.take() == (999 * DAY // 100 + 1, START + 999 * DAY)


def test_a_schedule_that_ends_skips_nothing_by_default():
    line = caught_up(timeline(period_ms=HOUR, repeat=5), START + 30 * DAY)
    assert offsets(line, 6) == offsets(timeline(period_ms=HOUR, repeat=5), 6)


def test_a_finite_series_waits_for_room_and_none_is_cut_short():
    period_ms = 150 * MINUTE + 1
    line = timeline(cron="* * * * *", period_ms=period_ms, repeat=1)
    taken = offsets(line, 1_000)
    starts = [30_000 + n * MINUTE for n in range(300)]
    assert len(set(taken)) == len(taken)
    assert {*starts, *(at + period_ms for at in starts)} <= set(taken)
    assert len(line.progress.series) <= SERIES_MAX


def test_the_oldest_of_too_many_endless_series_ends():
    line = timeline(cron="* * * * *", period_ms=DAY, endless=True)
    offsets(line, SERIES_MAX + 1)
    assert len(line.progress.series) == SERIES_MAX
    assert line.progress.series[0].next_at_ms == START + 90_000 + DAY


@pytest.mark.parametrize(
    ("fields", "back_ms", "expected"),
    [
        ({"delay_ms": MINUTE}, HOUR, MINUTE),
        ({"delay_ms": MINUTE}, DAY, MINUTE - DAY),
        ({"cron": "0 * * * *"}, DAY + 1_000, HOUR - 30_000 - DAY),
    ],
)
def test_only_a_large_step_back_moves_the_occurrences(fields, back_ms, expected):
    line = timeline(**fields)
    line.plan(START - back_ms)
    assert offsets(line, 1) == [expected]
