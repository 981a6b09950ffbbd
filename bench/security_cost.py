"""Measures what TLS, authentication and ACLs cost, by alternating secured and plaintext runs."""

from __future__ import annotations

from dataclasses import replace
from statistics import median
from typing import Any

from bench.alternation import alternate, figures_of, throughput_ratios
from bench.run import Options
from bench.targets import Target

COMPARED = ("produce", "queue")
TARGET = Target("ratio", ">=", 0.85)


async def security_cost(scenario: str, options: Options, rounds: int) -> dict[str, Any]:
    """Returns a line whose `ratio` is the median of secured over plaintext throughput per round."""
    sides = {"plaintext": replace(options, secure=False), "secured": replace(options, secure=True)}
    runs = await alternate(scenario, sides, rounds)
    ratios = throughput_ratios(runs["secured"], runs["plaintext"])
    failures = sum(run["failures"] for side in runs.values() for run in side)
    return {
        "scenario": scenario,
        "commit": runs["secured"][0]["commit"],
        "config": {"rounds": rounds, "seconds": options.seconds, "warmup_s": options.warmup_s},
        **{name: figures_of(side) for name, side in runs.items()},
        "ratios": ratios,
        "ratio": round(median(ratios), 3),
        "failures": failures,
        "target": {TARGET.figure: str(TARGET)},
        "ok": not failures and TARGET.holds(median(ratios)),
    }
