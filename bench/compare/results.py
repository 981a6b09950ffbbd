"""Saves the results of each comparison, and publishes them as tables and plots."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path

from bench.compare.install import BACKLOG, COMPARISONS, PATTERNS, STEADY_COMPARISONS
from bench.compare.plot import latency_svg, svg
from bench.compare.report import (
    LATENCY_PLOT_FILE,
    PLOT_FILE,
    ComparisonRow,
    backlog_markdown,
    markdown,
    steady_markdown,
    with_results,
)
from bench.compare.steady_workloads import PLOTTED_QUEUES


def save_run(path: Path, conditions: str, rows: list[ComparisonRow]) -> None:
    """Replaces the saved rows of the workloads that were measured, and keeps the others."""
    saved = json.loads(path.read_text()) if path.exists() else {"rows": []}
    merged = {(row["workload"], row["peer"]): row for row in saved["rows"]}
    merged |= {(row.workload, row.peer): asdict(row) for row in rows}
    if len(merged) > len(rows) and conditions != saved["conditions"]:
        titles = "; ".join(dict.fromkeys(row.workload for row in rows))
        conditions = f"{saved['conditions']} For *{titles}*: {conditions}"
    run = {"conditions": conditions, "rows": list(merged.values())}
    path.write_text(json.dumps(run, indent=2) + "\n")


def save_backlog(output: Path, conditions: str, runs: dict[str, dict[str, float]]) -> None:
    saved = {"conditions": conditions, "runs": runs}
    _write(output, {f"{BACKLOG}.json": json.dumps(saved, indent=2) + "\n"})


def publish_results(output: Path, page: Path | None) -> str:
    """Reports the latest saved run of every peer, so that peers can be measured separately.

    Returns the report. Unlike the page, it includes the targets.
    """
    publishers = (_publish_rounds, _publish_patterns, _publish_backlog)
    reports = [publish(output, page) for publish in publishers]
    if not any(reports):
        raise FileNotFoundError(f"{output} contains no results")
    report = "\n".join(filter(None, reports))
    _write(output, {"comparison.md": report})
    return report


def _publish_backlog(output: Path, page: Path | None) -> str:
    path = output / f"{BACKLOG}.json"
    if not path.exists():
        return ""
    table = backlog_markdown(**json.loads(path.read_text()))
    if page:
        _update_page(page, BACKLOG, table, {})
    return table


def _publish_patterns(output: Path, page: Path | None) -> str:
    rows, conditions = _load(output, PATTERNS)
    if not rows:
        return ""
    if page:
        table = markdown(rows, conditions, has_targets=False, has_plot=False)
        _update_page(page, "patterns", table, {})
    return markdown(rows, conditions, has_plot=False)


def _publish_rounds(output: Path, page: Path | None) -> str:
    steady, steady_conditions = _load(output, STEADY_COMPARISONS)
    at_full_speed = (one for one in COMPARISONS if one not in STEADY_COMPARISONS + PATTERNS)
    others, conditions = _load(output, at_full_speed)
    if not steady and not others:
        return ""
    report = markdown(steady + others, conditions)
    _write(output, {PLOT_FILE: svg(steady + others)})
    if steady:
        undelayed = [row for row in steady if not row.is_deployed]
        curve = [row for row in undelayed if row.our_steady[0]["queues"] == PLOTTED_QUEUES]
        plots = {LATENCY_PLOT_FILE: latency_svg(curve)} if curve else {}
        table = steady_markdown(steady, steady_conditions, has_plot=bool(curve))
        report = f"{table}\n{report}"
        _write(output, plots)
        if page:
            _update_page(page, "steady", table, plots)
    if others and page:
        table = markdown(others, conditions, has_targets=False)
        _update_page(page, "comparison", table, {PLOT_FILE: svg(others)})
    return report


def _load(output: Path, peers: Iterable[str]) -> tuple[list[ComparisonRow], list[str]]:
    paths = [output / f"{peer}.json" for peer in peers]
    runs = [json.loads(path.read_text()) for path in paths if path.exists()]
    rows = [ComparisonRow(**row) for run in runs for row in run["rows"]]
    return rows, [run["conditions"] for run in runs]


def _update_page(page: Path, section: str, table: str, plots: dict[str, str]) -> None:
    page.write_text(with_results(page.read_text("utf-8"), table, section), "utf-8")
    _write(page.parent, plots)


def _write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).write_text(text, "utf-8")
