"""Compares or applies a definitions file, in quorumq's format or as exported by RabbitMQ.

`compare` makes a dry run, the *trial*. The caller confirms its losses, and passes it to `apply`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from node.api.virtual_host_rules import LIMITS
from node.definitions.applying import FileRun
from node.definitions.descriptions import LATE_LOSS, label
from node.definitions.errors import DefinitionsRefused
from node.definitions.parse import limits
from node.definitions.parse.file import Definitions
from node.definitions.plan.kinds import RedeclaredQueues
from node.definitions.plan.planner import Accepted, Conflict, Item, Planner, Selection, everything
from node.definitions.preview.trial import refused_changes
from node.definitions.rabbitmq.applying import TopologyImporter
from node.definitions.rabbitmq.definitions import FILE_BYTES_MAX, DefinitionsFile
from node.definitions.rabbitmq.plan import ImportPlan
from node.definitions.rabbitmq.policies import policies_in
from node.definitions.rabbitmq.report import ImportReport
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq import Client, QuorumqError

_RABBITMQ_KEYS = {"rabbit_version", "rabbitmq_version", "vhosts", "permissions", "parameters"}
_RABBITMQ_FIELDS = {"vhost", "destination_type", "definition", "password_hash"}
_HEAD_BYTES = 200

OnProgress = Callable[[Item], None]  # It is called after each change.


def _ignore(_item: Item) -> None:
    pass


@dataclass(slots=True)
class Outcome:
    """The result of a run. `problems` describe refused definitions, and `notes` are warnings."""

    planner: Planner
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    refused: dict[Item, str] = field(default_factory=dict)  # The first problem of each item.

    def refuse(self, item: Item, problem: str) -> None:
        self.problems.append(problem)
        self.refused.setdefault(item, problem)

    def refuse_losses(self) -> None:
        """Makes each loss a problem, for a caller that cannot ask for a confirmation."""
        risks = {item: loss.text for item, loss in self.planner.losses}
        risks |= dict.fromkeys(self.empty_removals, LATE_LOSS)
        for item, risk in risks.items():
            advice = "`quorumq definitions apply` can confirm that."
            self.refuse(item, f"{label(item)}: The change {risk}. {advice}")

    @property
    def empty_removals(self) -> list[Item]:
        """What had no messages when it was counted, but can receive one until it is removed."""
        with_losses = {item for item, _ in self.planner.losses}
        dropped = (item for item, change in self.planner.changes if change.drops_storage)
        return [item for item in dropped if item not in with_losses]

    @property
    def lost_messages(self) -> dict[str, int]:
        """How many messages each change may delete, by its label."""
        counts: dict[str, int] = {}
        for item, loss in self.planner.losses:
            counts[label(item)] = counts.get(label(item), 0) + loss.messages
        return counts

    def exceeds(self, shown: Mapping[str, int]) -> bool:
        """Returns whether it loses more than the `lost_messages` of an earlier comparison."""
        return any(count > shown.get(name, -1) for name, count in self.lost_messages.items())

    @property
    def is_refused_for_good(self) -> bool:
        """Whether there are problems, and further or restarted nodes would solve none of them."""
        errors = (error for _, error in self.planner.refusals)
        return bool(self.problems) and not any(map(_depends_on_nodes, errors))

    def raise_problems(self, consequence: str) -> None:
        """Raises DefinitionsRefused if anything was refused."""
        if self.problems:
            text = f"{len(self.problems):,} of the definitions cannot be applied; {consequence}"
            raise DefinitionsRefused(text, self.problems)


class DefinitionsSource:
    """A checked file. The constructor raises InvalidDefinitions, and the methods QuorumqError."""

    def __init__(
        self,
        data: bytes,
        name: str,
        *,
        prunes: bool = False,
        is_uploaded: bool = False,
    ) -> None:
        self._name = name
        self._prunes = prunes
        self._report = ImportReport()
        self._content: Definitions | ImportPlan
        try:
            if is_uploaded:
                limits.check_uploaded_json(data)
            if not _is_rabbitmq(data):
                self._content = Definitions(data, None if is_uploaded else Path(name).parent)
            elif prunes:
                raise InvalidDefinitions(
                    "--prune needs quorumq's format, which can list everything"
                )
            else:
                file = DefinitionsFile(data, None)
                if is_uploaded:
                    limits.check_uploaded_policies(sum(1 for _ in policies_in(file)))
                self._content = ImportPlan(file, self._report, with_users=True)
                if file.has_section("parameters"):  # Then it states all limits.
                    for change in self._content.virtual_hosts.values():
                        change.fields.extend(LIMITS.values())
        except InvalidDefinitions as error:
            lines = (f"{name}: {line}" for line in str(error).splitlines())
            raise InvalidDefinitions("\n".join(lines)) from None

    @classmethod
    def read(cls, file: BinaryIO, *, prunes: bool = False) -> DefinitionsSource:
        return cls(file.read(FILE_BYTES_MAX + 1), str(getattr(file, "name", "-")), prunes=prunes)

    @property
    def content(self) -> Definitions | ImportPlan:
        return self._content

    async def compare(
        self, client: Client, selects: Selection = everything, *, on_progress: OnProgress = _ignore
    ) -> Outcome:
        planner = Planner(
            is_dry_run=True,
            may_lose=lambda _item: True,
            on_progress=on_progress,
            selects=selects,
        )
        outcome = await self._run(client, planner, None)
        for item, text in (await refused_changes(client, planner)).items():
            outcome.refuse(item, f"{self._location(item)}: {text}")
        return outcome

    async def apply(
        self,
        client: Client,
        trial: Outcome,
        *,
        accepted: Accepted = Accepted.AS_SHOWN,
        on_progress: OnProgress = _ignore,
    ) -> Outcome:
        """Accepts the losses and removals of the trial. Other changes are estimated again."""
        losing = {item for item, _ in trial.planner.losses}
        planner = Planner(
            is_dry_run=False,
            may_lose=lambda item: accepted is Accepted.ANYTHING or item in losing,
            accepted=accepted,
            shown=dict(trial.planner.shown),
            on_progress=on_progress,
            selects=trial.planner.selects,
        )
        planner.follow(trial.planner.schedule)
        return await self._run(client, planner, {item for item, _ in trial.planner.changes})

    async def apply_without_loss(self, client: Client) -> None:
        """Serves a caller that cannot ask for a confirmation. Also raises DefinitionsRefused."""
        trial = await self.compare(client)
        trial.refuse_losses()
        trial.raise_problems("nothing was changed")
        (await self.apply(client, trial)).raise_problems("a part was applied")

    async def _run(
        self, client: Client, planner: Planner, confirmed: Collection[Item] | None
    ) -> Outcome:
        file = self._content
        if isinstance(file, ImportPlan):
            return await self._import(client, file, planner)
        run = FileRun(client, file, planner, self._prunes, confirmed)
        await run.run()
        outcome = Outcome(planner, notes=[f"{self._name}: {text}" for text in file.warnings])
        refusals = planner.refusals + [
            (item, Conflict(f"By now the change {loss.text}."))
            for item, loss in planner.losses
            if not planner.may_lose(item)
        ]
        for item, error in refusals:
            advice = error.advice if isinstance(error, Conflict) else ""
            outcome.refuse(item, f"{self._location(item)}: {error} {advice}".strip())
        for item, reason in sorted(run.removals.kept.items()):
            if self._prunes or item.kind == "acl":
                outcome.notes.append(f"{label(item)}: it is kept, because {reason}")
        count = sum(map(planner.selects, run.removals.surplus))
        if count and not self._prunes:
            text = (
                f"the file lacks {count:,} of the cluster's definitions; `diff --prune` lists them"
            )
            outcome.notes.append(text)
        return outcome

    def _location(self, item: Item) -> str:
        file = self._content
        if isinstance(file, Definitions) and item in file.lines:
            return f"{self._name}: line {file.lines[item]}: {label(item)}"
        return label(item)

    async def _import(self, client: Client, plan: ImportPlan, planner: Planner) -> Outcome:
        report = deepcopy(self._report)
        redeclare = RedeclaredQueues(client).change
        importer = TopologyImporter(
            client, plan, report, is_dry_run=planner.is_dry_run, redeclare=redeclare
        )
        await importer.run(planner)
        outcome = Outcome(planner)
        for finding in report.findings:
            item = Item(finding.kind, finding.vhost, finding.name)
            text = f"{label(item)}: {finding.problem} {finding.advice}".strip()
            if finding.level == "missing":
                outcome.refuse(item, text)
            else:
                outcome.notes.append(text)
        return outcome


def _depends_on_nodes(error: Exception) -> bool:
    if not isinstance(error, QuorumqError):
        return False
    lacks_store = error.reason == "BAD_CONFIG" and "setting remote_store" in error.message
    return lacks_store or error.reason == "NOT_ENOUGH_NODES"


def _is_rabbitmq(data: bytes) -> bool:
    try:
        document = json.loads(data)
    except (ValueError, RecursionError):  # It is YAML, or an export with a syntax error.
        return b'"rabbit_version":' in data[:_HEAD_BYTES]
    if not isinstance(document, dict):
        return False
    items = (item for one in document.values() if isinstance(one, list) for item in one)
    has_fields = any(isinstance(one, dict) and one.keys() & _RABBITMQ_FIELDS for one in items)
    return has_fields or not _RABBITMQ_KEYS.isdisjoint(document)
