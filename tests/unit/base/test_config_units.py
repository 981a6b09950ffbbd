"""Durations and sizes with units."""

from __future__ import annotations

import pytest

from node.base.config.values import ValueRefused, parse_bytes, parse_duration_ms


@pytest.mark.parametrize(
    ("value", "expected_ms"),
    [
        (250, 250),
        ("250", 250),
        ("250ms", 250),
        ("1.1s", 1_100),
        (" 5 min ", 300_000),
        ("1h30m", 5_400_000),
        ("7d", 604_800_000),
        ("1 week", 604_800_000),
    ],
)
def test_durations(value: object, expected_ms: int) -> None:
    assert parse_duration_ms(0)(value) == expected_ms


@pytest.mark.parametrize(
    "value", ["", "s", "1M", "1h30", "-1s", "1,5s", "0.1ms", "1.5", "1GB", "9" * 20 + "d", True]
)
def test_invalid_or_ambiguous_durations_are_rejected(value: object) -> None:
    with pytest.raises(ValueRefused):
        parse_duration_ms(0)(value)


@pytest.mark.parametrize(
    ("value", "expected"),
    [("17", 17), ("1GB", 10**9), ("1 GiB", 2**30), ("1.5kb", 1500), ("2Mi", 2**21), ("0.1B", 1)],
)
def test_sizes(value: str, expected: int) -> None:
    assert parse_bytes(0)(value) == expected


@pytest.mark.parametrize("value", ["", "1G", "1,000", "-1", "-1GB", "1GB2MB", "7d", "1.5"])
def test_invalid_or_ambiguous_sizes_are_rejected(value: str) -> None:
    with pytest.raises(ValueRefused):
        parse_bytes(0)(value)
