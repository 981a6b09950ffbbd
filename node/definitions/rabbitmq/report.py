"""Describes the result of an import in RabbitMQ's terms."""

from __future__ import annotations

from collections import Counter
from typing import Any, Literal

from node.definitions.parse.findings import EDIT_ADVICE, Finding, Findings
from node.definitions.plan.planner import Conflict, Item
from node.definitions.rabbitmq.export import Export, omitted_settings
from node.definitions.source import Outcome
from quorumq import errors

ItemOutcome = Literal["created", "updated", "unchanged", "not_imported"]

_KINDS = {
    **{kind: f"{kind}s" for kind in ("exchange", "queue", "binding", "user", "permission")},
    "policy": "policies",
    "virtual host": "virtual_hosts",
}
_OUTCOMES: tuple[ItemOutcome, ...] = ("created", "updated", "unchanged", "not_imported")
_ADVICE: dict[type[errors.QuorumqError], str] = {
    errors.AlreadyExists: "Delete it and import again, or keep it as it is.",
    errors.QuotaReached: "Raise the quota or delete what is unused, and import again.",
    errors.PermissionDenied: "Import again as a principal that has this right.",
    errors.InvalidRequest: EDIT_ADVICE,
    errors.NotFound: "Create it and import again.",
}
_OTHER_ADVICE = "Import again when this has changed."


class ImportReport:
    def __init__(self, outcome: Outcome) -> None:
        assert isinstance(outcome.file, Export)
        self._export = outcome.file
        planner = outcome.planner
        self.namespaces = {vhost: namespace for namespace, vhost in self._export.vhosts.items()}
        self.findings = Findings(self._export.findings)
        self._counts: Counter[tuple[str, ItemOutcome]] = Counter()
        for kind, count in planner.unchanged.items():
            self._count(kind, "unchanged", count)
        for item, change in planner.changes:
            self._count(item.kind, "created" if change.outcome == "created" else "updated")
            if change.outcome == "removed":
                self.findings.note(item, "This right ends, because the file lacks it.")
        for item, loss in planner.losses:
            if planner.may_lose(item):
                self.findings.note(item, f"It {loss.text}.")
            else:
                advice = "Import again with --yes to accept that."
                self.findings.skip(item, f"It {loss.text}.", advice)
        for item, error in planner.refusals:
            self._add_refusal(item, error)
        for finding in self.findings:
            if finding.is_skipped:
                self._count(finding.item.kind, "not_imported")

    @property
    def missing(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.level == "missing"]

    def counts(self) -> dict[str, dict[ItemOutcome, int]]:
        return {
            plural: {outcome: self._counts[kind, outcome] for outcome in _OUTCOMES}
            for kind, plural in _KINDS.items()
        }

    def as_json(self) -> dict[str, Any]:
        findings = [_finding_as_json(finding) for finding in self.findings]
        return {"namespaces": self.namespaces, **self.counts(), "findings": findings}

    def _count(self, kind: str, outcome: ItemOutcome, number: int = 1) -> None:
        self._counts[kind.removeprefix("operator "), outcome] += number

    def _add_refusal(self, item: Item, error: Exception) -> None:
        if item.kind == "virtual host":
            self.findings.append(omitted_settings(item.name, str(error)))
        elif isinstance(error, Conflict):
            self.findings.skip(item, str(error), error.advice)
        else:
            fitting = (text for kind, text in _ADVICE.items() if isinstance(error, kind))
            self.findings.skip(item, f"{error}.", next(fitting, _OTHER_ADVICE))


def _finding_as_json(finding: Finding) -> dict[str, str]:
    kind, vhost, name = finding.item
    identity = {"level": finding.level, "kind": kind, "vhost": vhost, "name": name}
    return identity | {"problem": finding.problem, "advice": finding.advice}
