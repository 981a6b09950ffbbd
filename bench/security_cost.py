"""Measures what TLS, authentication and ACLs cost, by alternating secured and plaintext runs."""

from __future__ import annotations

from dataclasses import replace
from statistics import median
from typing import Any

from bench.cluster import ClusterFailed
from bench.run import Options, measure
from bench.targets import Target

COMPARED = ("produce", "queue")
TARGET = Target("ratio", ">=", 0.85)


async def security_cost(scenario: str, options: Options, rounds: int) -> dict[str, Any]:
    """Returns a line whose `ratio` is the median of secured over plaintext throughput per round.

    Each run has a new cluster. The order changes with each round, so that a machine whose speed
    drifts favours neither side.
    """
    runs: dict[bool, list[dict[str, Any]]] = {False: [], True: []}
    for number in range(rounds):
        for secure in (True, False) if number % 2 else (False, True):
            run = await measure(scenario, replace(options, secure=secure))
            if not run["records_per_s"]:
                raise ClusterFailed(f"a run completed no record in {options.seconds:g} s")
            runs[secure].append(run)
    plaintext, secured = ([run["records_per_s"] for run in runs[secure]] for secure in runs)
    ratios = [round(ours / theirs, 3) for ours, theirs in zip(secured, plaintext, strict=True)]
    failures = sum(run["failures"] for side in runs.values() for run in side)
    return {
        "scenario": scenario,
        "commit": runs[True][0]["commit"],
        "config": {"rounds": rounds, "seconds": options.seconds, "warmup_s": options.warmup_s},
        "plaintext": _side(runs[False]),
        "secured": _side(runs[True]),
        "ratios": ratios,
        "ratio": round(median(ratios), 3),
        "failures": failures,
        "target": {TARGET.figure: str(TARGET)},
        "ok": not failures and TARGET.holds(median(ratios)),
    }


def _side(runs: list[dict[str, Any]]) -> dict[str, list[float]]:
    return {
        "records_per_s": [run["records_per_s"] for run in runs],
        "cpu_ms_per_record": [run["cpu_ms_per_record"] for run in runs],
        "others_cpu_percent": [run["machine"]["others_cpu_percent"] for run in runs],
    }
