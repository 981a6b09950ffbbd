"""Prints the report of `quorumq import rabbitmq`."""

from __future__ import annotations

from collections import defaultdict

from node.cli.framework.output import Output, shown, table
from node.protocols.rabbitmq_import.report import ImportFinding, ImportReport

_NAMES_SHOWN = 10


def print_report(report: ImportReport, output: Output, *, is_dry_run: bool) -> None:
    if output.form != "table":
        output.one({"dry_run": is_dry_run, **report.as_json()})
        return
    for vhost, namespace in report.namespaces.items():
        print(f"virtual host {shown(vhost)} is the namespace {namespace}")
    counts = report.counts().items()
    rows = [[kind, *map(shown, row.values())] for kind, row in counts if any(row.values())]
    done = ("to create", "to update") if is_dry_run else ("created", "updated")
    table(rows, ["", *done, "unchanged", "not imported"])
    _print_findings(report, "missing", "Not carried over:")
    _print_findings(report, "note", "Notes:")
    if is_dry_run:
        print("This was a dry run. Nothing was changed.")


def _print_findings(report: ImportReport, level: str, heading: str) -> None:
    groups: dict[tuple[str, str], list[ImportFinding]] = defaultdict(list)
    for finding in report.findings:
        if finding.level == level:
            groups[finding.problem, finding.advice].append(finding)
    if groups:
        print(heading)
    for (problem, advice), found in groups.items():
        for one in found[:_NAMES_SHOWN]:
            place = f" in {shown(one.vhost)}" if one.vhost else ""
            print(f"  {one.kind} {shown(one.name)}{place}")
        if len(found) > _NAMES_SHOWN:
            print(f"  and {len(found) - _NAMES_SHOWN:,} more, which -o json lists")
        print(f"      {shown(f'{problem} {advice}'.strip())}")
    if groups:
        print()
