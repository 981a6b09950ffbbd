"""Collects what became of each item of an import, and prints it."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import asdict, dataclass
from typing import Literal, NamedTuple

from node.cli.output import Output, shown, table

ItemOutcome = Literal["created", "updated", "unchanged", "not_imported"]

_KINDS = ("exchange", "queue", "binding", "user", "permission")
_OUTCOMES: tuple[ItemOutcome, ...] = ("created", "updated", "unchanged", "not_imported")
_NAMES_SHOWN = 10


class ImportItem(NamedTuple):
    kind: str
    vhost: str
    name: str


@dataclass(frozen=True, slots=True)
class ImportFinding:
    """Describes a difference from RabbitMQ. A `note` does not change where messages go."""

    level: Literal["missing", "note"]
    kind: str
    vhost: str
    name: str
    problem: str
    advice: str


class ImportReport:
    def __init__(self) -> None:
        self.findings: list[ImportFinding] = []
        self.namespaces: dict[str, str] = {}  # by virtual host
        self._counts: Counter[tuple[str, ItemOutcome]] = Counter()

    @property
    def missing(self) -> int:
        return sum(finding.level == "missing" for finding in self.findings)

    @property
    def has_changes(self) -> bool:
        return any(self._counts[kind, done] for kind in _KINDS for done in ("created", "updated"))

    def count(self, kind: str, outcome: ItemOutcome, number: int = 1) -> None:
        self._counts[kind, outcome] += number

    def note(self, item: ImportItem, problem: str, advice: str = "") -> None:
        self.findings.append(ImportFinding("note", *item, problem, advice))

    def lacks(self, item: ImportItem, problem: str, advice: str) -> None:
        """Records that a part of the item's behavior is not carried over."""
        self.findings.append(ImportFinding("missing", *item, problem, advice))

    def skip(self, item: ImportItem, problem: str, advice: str) -> None:
        """Records that the whole item is not carried over."""
        self.count(item.kind, "not_imported")
        self.lacks(item, problem, advice)

    def print(self, output: Output, *, is_dry_run: bool) -> None:
        counts = {
            f"{kind}s": {outcome: self._counts[kind, outcome] for outcome in _OUTCOMES}
            for kind in _KINDS
        }
        if output.form != "table":
            findings = [asdict(finding) for finding in self.findings]
            head = {"dry_run": is_dry_run, "namespaces": self.namespaces}
            output.one({**head, **counts, "findings": findings})
            return
        for vhost, namespace in self.namespaces.items():
            print(f"virtual host {shown(vhost)} is the namespace {namespace}")
        rows = [
            [kind, *map(shown, row.values())] for kind, row in counts.items() if any(row.values())
        ]
        done = ("to create", "to update") if is_dry_run else ("created", "updated")
        table(rows, ["", *done, "unchanged", "not imported"])
        self._print_findings("missing", "Not carried over:")
        self._print_findings("note", "Notes:")
        if is_dry_run:
            print("This was a dry run. Nothing was changed.")

    def _print_findings(self, level: str, heading: str) -> None:
        groups: dict[tuple[str, str], list[ImportFinding]] = defaultdict(list)
        for finding in self.findings:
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
