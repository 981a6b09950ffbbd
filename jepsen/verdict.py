"""The verdict on a run: what its history proves, kept in its folder as `verdict.json`."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from jepsen.checkers.findings import KINDS, Anomaly, Findings
from jepsen.checkers.judge import judge
from jepsen.history import read_history
from jepsen.log_scan import exceptions_in_file

FILE = "verdict.json"


@dataclass(frozen=True)
class RunVerdict:
    """`verdict`: valid, invalid or unknown. `counts`: anomalies by kind, of which `anomalies` are
    examples. `doubts`: why nobody can call it valid. `operations`: how many ended how, by `f`."""

    verdict: str
    counts: dict[str, int]
    anomalies: list[Anomaly]
    doubts: list[str]
    operations: dict[str, dict[str, int]]

    def __str__(self) -> str:
        """For people: the counts, and the first example of each kind."""
        ends = {kind: sum(of.get(kind, 0) for of in self.operations.values()) for kind in _TYPES}
        lines = [
            f"{self.verdict}: {ends['invoke']:,} operations, {ends['ok']:,} succeeded, "
            f"{ends['fail']:,} failed, {ends['info']:,} indeterminate"
        ]
        for kind, count in self.counts.items():
            example = next(anomaly for anomaly in self.anomalies if anomaly.kind == kind)
            lines += [f"  {count:,} x {kind}: {KINDS[kind]}", f"    {example.text}"]
        return "\n".join([*lines, *(f"  {doubt}" for doubt in self.doubts)])


_TYPES = ("invoke", "ok", "fail", "info")


def check(run: Path) -> RunVerdict:
    """Judge the folder of a run."""
    about = read_about(run)
    try:
        findings, workloads = Findings(), about["workload"].split(",")
        for workload in workloads:
            found = judge(read_history(run / "history.jsonl"), workload, nemeses=about["nemeses"])
            findings.include(found, f"{workload}: " if len(workloads) > 1 else "")
    except (ValueError, KeyError, TypeError) as error:
        findings = Findings()
        findings.doubt(f"the history cannot be read: {error!r}")
    for path in sorted(run.glob("node-*.log")):
        for traceback in exceptions_in_file(path):
            findings.add("exception", traceback)
    if error_text := about.get("error"):
        findings.doubt(f"the run ended early: {error_text}")
    operations: dict[str, dict[str, int]] = {}
    for (f, kind), count in sorted(findings.operations.items()):
        operations.setdefault(f, {})[kind] = count
    verdict = RunVerdict(
        findings.verdict, dict(findings.counts), findings.examples, findings.doubts, operations
    )
    text = json.dumps(asdict(verdict), indent=1, ensure_ascii=False)
    (run / FILE).write_text(text + "\n", encoding="utf-8")
    return verdict


def read_about(run: Path) -> dict[str, Any]:
    """`run.json`."""
    about: dict[str, Any] = json.loads((run / "run.json").read_text(encoding="utf-8"))
    return about


def read_verdict(run: Path) -> RunVerdict:
    """What `check` found before."""
    found = json.loads((run / FILE).read_text(encoding="utf-8"))
    anomalies = [
        Anomaly(of["kind"], of["text"], tuple(of["events"])) for of in found.pop("anomalies")
    ]
    return RunVerdict(anomalies=anomalies, **found)
