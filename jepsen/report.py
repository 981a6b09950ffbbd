"""A run as one HTML page, which needs nothing else: no network, no scripts."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path
from typing import Any

from jepsen.checkers.findings import KINDS, Anomaly
from jepsen.figures import (
    Gap,
    RunFigures,
    Steadiness,
    failovers,
    percentile,
    read_figures,
    read_reigns,
    read_terms,
    repairs,
    steadiness,
)
from jepsen.history import HistoryEvent
from jepsen.node_logs import LogLine, NodeLogs
from jepsen.timeline import Timeline
from jepsen.verdict import RunVerdict, read_about, read_verdict

FILE = "report.html"
STYLE = Path(__file__).with_name("report.css")
AROUND_S = 1.0
LINES_MAX = 60  # of the logs around an anomaly
TROUBLES_MAX = 400  # of all logs
GAPS_MAX = 15
EVENT_LETTERS_MAX = 400

_MEANINGS = {
    "valid": "The history satisfies quorumq's guarantees.",
    "invalid": "The history violates at least one of quorumq's guarantees.",
    "unknown": "The result is inconclusive: the run or its checks were incomplete.",
}


def write_report(run: Path) -> Path:
    """The page of a run that was judged before (jepsen.verdict.check)."""
    about, verdict = read_about(run), read_verdict(run)
    figures = read_figures(run, (event for of in verdict.anomalies for event in of.events))
    reigns = read_reigns(run / "leaders.jsonl", figures.ended)
    logs = NodeLogs(run, about["began_at_ms"])
    figures.note_starts(logs.starts())
    sections = [
        _head(about, verdict),
        _cards(verdict, figures),
        _anomalies(verdict, figures, logs),
        _section("Timeline", Timeline(figures, reigns).svg),
        _section(
            "Availability",
            _gaps(figures),
            _failovers(failovers(figures, reigns)),
            _steadiness(steadiness(figures.faults, reigns, read_terms(run / "leaders.jsonl"))),
            _repairs(repairs(figures.faults)),
        ),
        _section("Operations", _operations(verdict, figures)),
        _section("Node warnings and errors", _troubles(logs)),
        _section("Reproducing this run", _again(about)),
    ]
    style = STYLE.read_text(encoding="utf-8")
    title = escape(f"{verdict.verdict}: {run.name}")
    path = run / FILE
    path.write_text(
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{title}</title><style>{style}</style></head>"
        f"<body><main>{''.join(sections)}</main></body></html>\n",
        encoding="utf-8",
    )
    return path


def _head(about: dict[str, Any], verdict: RunVerdict) -> str:
    began = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(about["began_at_ms"] / 1000))
    faults = ", ".join(about["nemeses"]) or "no faults"
    each = f" of {about['workers']} workers" if about.get("workers", 1) > 1 else ""
    return (
        f'<header class="{verdict.verdict}"><p class="verdict">{verdict.verdict}</p>'
        f"<h1>{escape(about['workload'])} <small>under</small> {escape(faults)}</h1>"
        f"<p>{_MEANINGS[verdict.verdict]}</p>"
        f"<p>{about['nodes']} nodes{each}, {about['seconds']:g} s of faults, "
        f"client {about['client']}, seed {about['seed']}, "
        f"commit {escape(about['commit'])}, {began}</p></header>"
    )


def _cards(verdict: RunVerdict, figures: RunFigures) -> str:
    def total(kind: str) -> int:
        return sum(of.get(kind, 0) for of in verdict.operations.values())

    settled = sum(part.ends["settled"] for part in figures.slices.values())
    others = sum(verdict.counts.values()) - sum(verdict.counts.get(k, 0) for k in _COUNTED)
    cards = [
        ("operations", total("invoke"), ""),
        ("succeeded", total("ok"), ""),
        ("failed", total("fail"), ""),
        ("indeterminate", total("info"), ""),
        *([("records settled", settled, "")] if settled else []),
        *((kind, verdict.counts.get(kind, 0), "anomaly") for kind in _COUNTED),
        ("other anomalies", others, "anomaly"),
    ]
    return (
        '<dl class="cards">'
        + "".join(
            f'<div class="{kind if count else ""}"><dt>{name}</dt><dd>{count:,}</dd></div>'
            for name, count, kind in cards
        )
        + "</dl>"
    )


_COUNTED = ("lost", "duplicated")


# --- anomalies ------------------------------------------------------------------------------------


def _anomalies(verdict: RunVerdict, figures: RunFigures, logs: NodeLogs) -> str:
    parts = [f"<li>{escape(doubt)}</li>" for doubt in verdict.doubts]
    doubts = _section("Incomplete checks", f"<ul>{''.join(parts)}</ul>") if parts else ""
    if not verdict.counts:
        return doubts
    found = []
    for kind, count in verdict.counts.items():
        examples = [anomaly for anomaly in verdict.anomalies if anomaly.kind == kind]
        found.append(f"<h3>{count:,} × {kind}</h3><p>{KINDS[kind]}</p>")
        found += [
            _anomaly(anomaly, figures, logs, is_open=place == 0)
            for place, anomaly in enumerate(examples)
        ]
        if count > len(examples):
            found.append(f"<p>and {count - len(examples):,} more</p>")
    return _section("Anomalies", *found) + doubts


def _anomaly(anomaly: Anomaly, figures: RunFigures, logs: NodeLogs, *, is_open: bool) -> str:
    events = [figures.events[index] for index in anomaly.events]
    lines: dict[LogLine, None] = {}
    for event in events:
        near = logs.around(event["time"] / 1e9, before_s=AROUND_S, after_s=AROUND_S)
        lines |= dict.fromkeys(near)
    return (
        f"<details{' open' * is_open}><summary>{escape(anomaly.text)}</summary>"
        f"<pre>{escape(chr(10).join(map(_event_text, events)))}</pre>"
        f"{_log_table(list(lines), LINES_MAX)}</details>"
    )


def _event_text(event: HistoryEvent) -> str:
    text = json.dumps(event, ensure_ascii=False)
    shown = text if len(text) <= EVENT_LETTERS_MAX else f"{text[:EVENT_LETTERS_MAX]} …"
    return f"{event['time'] / 1e9:9.3f} s  {shown}"


# --- tables ---------------------------------------------------------------------------------------


def _gaps(figures: RunFigures) -> str:
    gaps = sorted(figures.gaps, key=_seconds, reverse=True)
    if not gaps:
        return "<p>No partition was unavailable for 50 ms or more.</p>"
    rows = [
        (
            gap.partition,
            f"{gap.began:.2f} s",
            f"{gap.seconds:.2f} s",
            ", ".join(figures.in_force(gap)),
        )
        for gap in gaps[:GAPS_MAX]
    ]
    return (
        "<p>Longest outages: periods in which a partition had pending writes but acknowledged "
        "none.</p>"
    ) + _table(("partition", "start", "duration", "active faults"), rows)


def _seconds(gap: Gap) -> float:
    return gap.seconds


def _failovers(found: dict[str, list[float]]) -> str:
    return _times(
        "Failover time: the outage after a fault on a partition's leader. Overlapping faults are "
        "excluded, and less than 50 ms counts as 0.",
        "leaders affected",
        found,
    )


def _repairs(found: dict[str, list[float]]) -> str:
    return _times(
        "Recovery time: from the start of a fault until all partitions were fully replicated.",
        "count",
        found,
    )


def _times(about: str, count: str, found: dict[str, list[float]]) -> str:
    if not found:
        return ""
    rows = [
        (name, len(of), *(f"{percentile(sorted(of), share):.2f} s" for share in (0.5, 0.99, 1.0)))
        for name, of in sorted(found.items())
    ]
    names = ("fault", count, "p50", "p99", "max")
    return f"<p>{about}</p>" + _table(names, rows)


def _steadiness(found: dict[str, Steadiness]) -> str:
    if not found:
        return ""
    rows = [
        (
            name,
            len(of.settled_s),
            f"{of.seconds:.0f} s",
            f"{max(of.settled_s):.1f} s",
            f"{of.new_terms_a_minute:.1f}",
        )
        for name, of in sorted(found.items())
    ]
    return (
        "<p>Leader stability during long network partitions, sampled every second. The term rate "
        "is the highest of any group.</p>"
    ) + _table(("fault", "count", "total duration", "last leader change", "terms/min"), rows)


def _operations(verdict: RunVerdict, figures: RunFigures) -> str:
    rows = []
    for f, ends in verdict.operations.items():
        counts = [f"{ends.get(kind, 0):,}" for kind in ("invoke", "ok", "fail", "info")]
        latencies = sorted(figures.latencies.get(f, ()))
        shares = [
            f"{percentile(latencies, s):,.1f} ms" if latencies else "" for s in (0.5, 0.99, 1.0)
        ]
        rows.append((f, *counts, *shares))
    names = ("operation", "invoked", "succeeded", "failed", "indeterminate", "p50", "p99")
    return _table((*names, "max"), rows)


def _troubles(logs: NodeLogs) -> str:
    lines = [line for line in logs.lines if line.level not in ("info", "debug")]
    if not lines:
        return "<p>None.</p>"
    return (
        f"<details><summary>{len(lines):,} lines</summary>"
        f"{_log_table(lines, TROUBLES_MAX)}</details>"
    )


def _log_table(lines: Sequence[LogLine], lines_max: int) -> str:
    rows = [
        (f"{line.seconds:.3f} s", f"node {line.node}", line.level, line.text)
        for line in lines[:lines_max]
    ]
    if not rows:
        return "<p>No log messages around that time.</p>"
    more = f"<p>and {len(lines) - lines_max:,} more</p>" if len(lines) > lines_max else ""
    return _table(("time", "node", "level", "message"), rows, "log") + more


def _again(about: dict[str, Any]) -> str:
    settings = " ".join(f"{name}={value}" for name, value in about["settings"].items()) or "none"
    return (
        f"<pre>{escape(about['command'])}</pre><p>Node settings: {escape(settings)}. The "
        "seed fixes the fault schedule, but not process timing. "
        "<code>history.jsonl</code> in this directory lists every operation.</p>"
    )


def _section(title: str, *parts: str) -> str:
    return f"<section><h2>{title}</h2>{''.join(parts)}</section>"


def _table(names: Iterable[str], rows: Iterable[Iterable[object]], kind: str = "") -> str:
    head = "".join(f'<th scope="col">{name}</th>' for name in names)
    body = "".join(
        "<tr>" + "".join(f"<td>{escape(str(cell))}</td>" for cell in row) + "</tr>" for row in rows
    )
    table = f'<table class="{kind}"><thead><tr>{head}</tr></thead>{body}</table>'
    return f'<div class="wide">{table}</div>'
