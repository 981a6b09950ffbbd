"""Runs the scenarios of stompjs."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.kafka.programs import output_of

_PROGRAM = Path(__file__).parents[1] / "javascript" / "stompjs.test.js"
SCENARIO_COUNT = 6


def passed_scenarios(urls: Iterable[str]) -> int:
    """The scheme of a URL is `stomp` or `ws`."""
    shown = output_of("node", "--test-reporter=tap", _PROGRAM, STOMP_URLS=",".join(urls))
    return sum(line.startswith("ok ") for line in shown.splitlines())
