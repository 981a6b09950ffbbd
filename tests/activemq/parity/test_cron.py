"""Compares random cron expressions that restrict both day fields with ActiveMQ's own parser."""

from __future__ import annotations

import subprocess
from pathlib import Path
from random import Random

from bench.compare.activemq_server import install_activemq
from node.messaging.schedules.cron import ACTIVEMQ_PREFIX, next_match_ms
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE

ORACLE = Path(__file__).parents[1] / "java" / "src" / "CronOracle.java"
CASES = 20_000


def _field(random: Random, least: int, most: int) -> str:
    first, last = sorted(random.randint(least, most) for _ in range(2))
    return random.choice([f"{first}", f"{first},{last}", f"{first}-{last}"])


def _expression(random: Random) -> str:
    # With several minutes, ActiveMQ may skip the first ones of an hour.
    hours, months = (random.choice(["*", _field(random, *ends)]) for ends in ((0, 23), (1, 12)))
    return f"{random.randrange(60)} {hours} {_field(random, 1, 31)} {months} {_field(random, 0, 6)}"


def test_random_expressions_are_due_at_those_times_of_activemq_that_match() -> None:
    random = Random(1)
    cases = [
        (random.randrange(1_700_000_000, 2_000_000_000) * 1000, _expression(random))
        for _ in range(CASES)
    ]
    command = [*JAVA, "-cp", install_activemq(CACHE), str(ORACLE)]
    lines = "\n".join(f"{after_ms} {expression}" for after_ms, expression in cases)
    output = subprocess.check_output(command, input=lines, text=True, timeout=300)

    differences = []
    for (after_ms, expression), theirs in zip(cases, map(int, output.split()), strict=True):
        # ActiveMQ also stops at days that the expression excludes.
        is_match = next_match_ms(ACTIVEMQ_PREFIX + expression, "", theirs - 1_000) == theirs
        ours = next_match_ms(ACTIVEMQ_PREFIX + expression, "", after_ms)
        if (ours != theirs) if is_match else (0 < ours <= theirs):
            differences.append((expression, after_ms, theirs, ours))
    assert not differences, (len(differences), differences[:10])
