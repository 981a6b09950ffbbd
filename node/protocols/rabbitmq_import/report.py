"""Collects what became of each item of an import."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import Any, Literal, NamedTuple

from quorumq.v1.policies_pb2 import PolicyImpact

EDIT_ADVICE = "Correct it in the file and import again."

ItemOutcome = Literal["created", "updated", "unchanged", "not_imported"]

_KINDS = {
    **{kind: f"{kind}s" for kind in ("exchange", "queue", "binding", "user", "permission")},
    "policy": "policies",
}
_RESOURCES_NAMED = 3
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


def described_loss(impact: PolicyImpact) -> str:
    """Completes the sentence "this change ..." for an impact that may delete data."""
    strays = impact.dead_lettered_messages if impact.warnings else 0
    parts = (
        (impact.deleted_messages, "deletes {:,} message{}"),
        (impact.expiring_queues, "lets {:,} unused queue{} expire"),
        (strays, "dead-letters {:,} message{} that the target may not keep"),
        (impact.incomplete_resources, "may delete data of {:,} unreachable resource{}"),
    )
    said = " and ".join(text.format(count, "s" * (count > 1)) for count, text in parts if count)
    names = [one.queue or one.topic for one in impact.resources]
    more = " and others" * (len(names) > _RESOURCES_NAMED)
    return f"{said} (in {', '.join(map(repr, names[:_RESOURCES_NAMED]))}{more})"
