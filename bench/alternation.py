"""Compares the throughput of a scenario on clusters that differ in their options."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bench.cluster import ClusterFailed
from bench.run import Options, measure

Runs = list[dict[str, Any]]  # the line of each round


async def alternate(scenario: str, sides: Mapping[str, Options], rounds: int) -> dict[str, Runs]:
    """Each run has a new cluster. The order reverses with each round, so that a machine whose speed
    drifts favours no side."""
    runs: dict[str, Runs] = {name: [] for name in sides}
    for number in range(rounds):
        for name in reversed(runs) if number % 2 else runs:
            run = await measure(scenario, sides[name])
            if not run["records_per_s"]:
                raise ClusterFailed(f"a run completed no record in {sides[name].seconds:g} s")
            runs[name].append(run)
    return runs


def throughput_ratios(runs: Runs, references: Runs) -> list[float]:
    pairs = zip(runs, references, strict=True)
    return [round(run["records_per_s"] / other["records_per_s"], 3) for run, other in pairs]


def figures_of(runs: Runs, *optional: str) -> dict[str, list[float]]:
    """Returns each round's throughput and CPU use, and those `optional` figures that it has."""
    names = ["records_per_s", "cpu_ms_per_record", *(name for name in optional if name in runs[0])]
    figures = {name: [run[name] for run in runs] for name in names}
    return figures | {"others_cpu_percent": [run["machine"]["others_cpu_percent"] for run in runs]}
