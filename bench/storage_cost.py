"""Measures what tiering and encryption cost, by alternating runs with either and with neither."""

from __future__ import annotations

from dataclasses import replace
from statistics import median
from typing import Any

from bench.alternation import alternate, figures_of, throughput_ratios
from bench.object_store import FOLDER, S3
from bench.run import Options
from bench.targets import Target

BULK_SCENARIOS = ("produce", "produce-1k")
TARGETS = (Target("s3_ratio", ">=", 0.85), Target("encrypted_ratio", ">=", 0.85))
# An uploader that falls behind would flatter its ratio, so both rates are shown.
_FIGURES = ("mb_per_s", "uploaded_mb_per_s", "store_cpu_percent")


async def storage_cost(scenario: str, options: Options, rounds: int) -> dict[str, Any]:
    """Returns a line whose ratios are medians of the throughput over that of a plain cluster."""
    plain = replace(options, tiered="", encrypted=False)
    sides = {
        S3: replace(plain, tiered=S3),
        "plain": plain,
        "encrypted": replace(plain, encrypted=True),
        FOLDER: replace(plain, tiered=FOLDER),
    }
    runs = await alternate(scenario, sides, rounds)
    line: dict[str, Any] = {
        "scenario": scenario,
        "commit": runs["plain"][0]["commit"],
        "config": {"rounds": rounds, "seconds": options.seconds, "warmup_s": options.warmup_s},
        **{name: figures_of(side, *_FIGURES) for name, side in runs.items()},
    }
    for name in (S3, FOLDER, "encrypted"):
        line[name]["ratios"] = ratios = throughput_ratios(runs[name], runs["plain"])
        line[f"{name}_ratio"] = round(median(ratios), 3)
    failures = sum(run["failures"] for side in runs.values() for run in side)
    return line | {
        "store_cpu_share": round(median(map(_store_cpu_share, runs[S3])), 3),
        "failures": failures,
        "target": {target.figure: str(target) for target in TARGETS},
        "ok": not failures and all(target.holds(line[target.figure]) for target in TARGETS),
    }


def _store_cpu_share(run: dict[str, Any]) -> float:
    """Returns the server's share of the CPU time that it, the nodes and the client used."""
    store: float = run["store_cpu_percent"]
    others: float = sum(process["cpu_percent"] for process in run["processes"].values())
    return store / (store + others)
