"""Collects what became of each item of an import."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import Any, Literal, NamedTuple

EDIT_ADVICE = "Correct it in the file and import again."

ItemOutcome = Literal["created", "updated", "unchanged", "not_imported"]

_KINDS = {
    **{kind: f"{kind}s" for kind in ("exchange", "queue", "binding", "user", "permission")},
    "policy": "policies",
    "virtual host": "virtual_hosts",
}
_OUTCOMES: tuple[ItemOutcome, ...] = ("created", "updated", "unchanged", "not_imported")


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
        self.losses: list[tuple[ImportItem, str]] = []  # See `deletes`.
        self._counts: Counter[tuple[str, ItemOutcome]] = Counter()

    @property
    def missing(self) -> int:
        return sum(finding.level == "missing" for finding in self.findings)

    @property
    def has_changes(self) -> bool:
        return any(self._counts[kind, done] for kind in _KINDS for done in ("created", "updated"))

    def count(self, kind: str, outcome: ItemOutcome, number: int = 1) -> None:
        self._counts[kind.removeprefix("operator "), outcome] += number

    def note(self, item: ImportItem, problem: str, advice: str = "") -> None:
        self.findings.append(ImportFinding("note", *item, problem, advice))

    def omits_settings(self, vhost: str, reason: str) -> None:
        """This is only a note, because a virtual host works without its settings."""
        self.note(ImportItem("virtual host", "", vhost), f"Its settings are left out: {reason}.")

    def lacks(self, item: ImportItem, problem: str, advice: str) -> None:
        """Records that a part of the item's behavior is not carried over."""
        self.findings.append(ImportFinding("missing", *item, problem, advice))

    def skip(self, item: ImportItem, problem: str, advice: str) -> None:
        """Records that the whole item is not carried over."""
        self.count(item.kind, "not_imported")
        self.lacks(item, problem, advice)

    def deletes(self, item: ImportItem, loss: str, is_allowed: bool) -> None:
        """Records that the item would delete existing data. `loss` is the rest of a sentence."""
        self.losses.append((item, loss))
        if is_allowed:
            self.note(item, f"It {loss}.")
        else:
            self.skip(item, f"It {loss}.", "Import again with --yes to accept that.")

    def counts(self) -> dict[str, dict[ItemOutcome, int]]:
        return {
            plural: {outcome: self._counts[kind, outcome] for outcome in _OUTCOMES}
            for kind, plural in _KINDS.items()
        }

    def as_json(self) -> dict[str, Any]:
        findings = [asdict(finding) for finding in self.findings]
        return {"namespaces": self.namespaces, **self.counts(), "findings": findings}
