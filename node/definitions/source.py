"""Compares or applies a definitions file, in quorumq's format or as exported by RabbitMQ.

`parse` checks the file. `compare` plans the changes in a dry run and previews them, which yields
the *trial*. The caller confirms its losses, and passes it to `apply`. See README.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import BinaryIO

from node.definitions.applying import FileRun
from node.definitions.descriptions import LATE_LOSS, label
from node.definitions.errors import DefinitionsRefused
from node.definitions.parse import limits
from node.definitions.parse.file import Definitions, read_definitions
from node.definitions.plan.planner import (
    Accepted,
    Conflict,
    Item,
    Loss,
    Planner,
    Selection,
    everything,
)
from node.definitions.preview.ordering import schedule_changes
from node.definitions.preview.trial import refused_changes
from node.definitions.rabbitmq.definitions import FILE_BYTES_MAX, DefinitionsFile, is_export
from node.definitions.rabbitmq.export import Export
from node.definitions.rabbitmq.fitting import fitted
from node.definitions.rabbitmq.parser import read_export
from node.definitions.rabbitmq.policies import policies_in
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq import Client, QuorumqError

OnProgress = Callable[[Item], None]  # It is called after each change.


def _ignore(_item: Item) -> None:
    pass


@dataclass(slots=True)
class Outcome:
    """The result of a run. `problems` describe refused definitions, and `notes` are warnings."""

    file: Definitions  # as it was planned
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


@dataclass(frozen=True, eq=False, repr=False)
class DefinitionsSource:
    """A checked file. Its methods raise QuorumqError."""

    content: Definitions
    name: str = "the file"
    _: KW_ONLY
    prunes: bool = False
    is_import: bool = False  # It leaves out what it cannot do; see applying.py.

    @classmethod
    def parse(
        cls, data: bytes, name: str, *, prunes: bool = False, is_uploaded: bool = False
    ) -> DefinitionsSource:
        """Accepts both formats. Raises InvalidDefinitions."""
        try:
            if is_uploaded:
                limits.check_uploaded_json(data)
            if not is_export(data):
                content = read_definitions(data, None if is_uploaded else Path(name).parent)
            elif prunes:
                raise InvalidDefinitions(
                    "--prune needs quorumq's format, which can list everything"
                )
            else:
                file = DefinitionsFile(data, None)
                if is_uploaded:
                    limits.check_uploaded_policies(sum(1 for _ in policies_in(file)))
                content = read_export(file, with_users=True, states_all_limits=True)
        except InvalidDefinitions as error:
            lines = (f"{name}: {line}" for line in str(error).splitlines())
            raise InvalidDefinitions("\n".join(lines)) from None
        return cls(content, name, prunes=prunes)

    @classmethod
    def read(cls, file: BinaryIO, *, prunes: bool = False) -> DefinitionsSource:
        name = str(getattr(file, "name", "-"))
        return cls.parse(file.read(FILE_BYTES_MAX + 1), name, prunes=prunes)

    async def compare(
        self,
        client: Client,
        selects: Selection = everything,
        *,
        omits_losses: bool = False,
        on_progress: OnProgress = _ignore,
    ) -> Outcome:
        """An import repeats the trial without the changes that the cluster would refuse and, with
        `omits_losses`, without those that delete data. Leaving out one policy can expose its queues
        to another, so the rest needs a new preview."""
        file = self.content
        if isinstance(file, Export):
            file = await fitted(file, client)
        left_out: dict[Item, Loss | Exception] = {}
        while True:
            planner = Planner(
                is_dry_run=True,
                may_lose=lambda item: item not in left_out,
                on_progress=on_progress,
                selects=selects,
                left_out=left_out,
            )
            run = FileRun(client, file, planner, self.prunes, is_import=self.is_import)
            await run.run()
            refused = await _preview(client, planner)
            losses = {item: loss for item, loss in planner.losses if item not in left_out}
            if self.is_import and refused:
                left_out.update(refused)
            elif omits_losses and losses:
                left_out.update(losses)
            else:
                planner.refusals += refused.items()
                return self._outcome_of(run)

    async def apply(
        self,
        client: Client,
        trial: Outcome,
        *,
        accepted: Accepted = Accepted.AS_SHOWN,
        on_progress: OnProgress = _ignore,
    ) -> Outcome:
        """Accepts the losses and removals of the trial. Other changes are estimated again."""
        losing = {item for item, _ in trial.planner.losses if trial.planner.may_lose(item)}
        planner = Planner(
            is_dry_run=False,
            may_lose=lambda item: accepted is Accepted.ANYTHING or item in losing,
            accepted=accepted,
            shown=dict(trial.planner.shown),
            on_progress=on_progress,
            selects=trial.planner.selects,
            left_out=trial.planner.left_out,
        )
        planner.follow(trial.planner.schedule)
        confirmed = {item for item, _ in trial.planner.changes}
        run = FileRun(client, trial.file, planner, self.prunes, confirmed, self.is_import)
        await run.run()
        return self._outcome_of(run)

    async def apply_without_loss(self, client: Client) -> None:
        """Serves a caller that cannot ask for a confirmation. Also raises DefinitionsRefused."""
        trial = await self.compare(client)
        trial.refuse_losses()
        trial.raise_problems("nothing was changed")
        (await self.apply(client, trial)).raise_problems("a part was applied")

    def _outcome_of(self, run: FileRun) -> Outcome:
        file = run.file
        planner = run.planner
        outcome = Outcome(file, planner, notes=[f"{self.name}: {text}" for text in file.warnings])
        for finding in file.findings:
            text = f"{label(finding.item)}: {finding.problem} {finding.advice}".strip()
            if finding.level == "missing":
                outcome.refuse(finding.item, text)
            else:
                outcome.notes.append(text)
        refusals = planner.refusals + [
            (item, Conflict(f"By now the change {loss.text}."))
            for item, loss in planner.losses
            if not planner.may_lose(item)
        ]
        for item, error in refusals:
            advice = error.advice if isinstance(error, Conflict) else ""
            outcome.refuse(item, f"{self._location(item)}: {error} {advice}".strip())
        for item, reason in sorted(run.removals.kept.items()):
            if self.prunes or item.kind == "acl":
                outcome.notes.append(f"{label(item)}: it is kept, because {reason}")
        count = sum(map(planner.selects, run.removals.surplus))
        if count and not self.prunes:
            text = (
                f"the file lacks {count:,} of the cluster's definitions; `diff --prune` lists them"
            )
            outcome.notes.append(text)
        return outcome

    def _location(self, item: Item) -> str:
        if item in self.content.lines:
            return f"{self.name}: line {self.content.lines[item]}: {label(item)}"
        return label(item)


async def _preview(client: Client, plan: Planner) -> dict[Item, QuorumqError]:
    """Gives a plan its order and its losses, and returns what the cluster would refuse."""
    await schedule_changes(client.routing, plan)
    return await refused_changes(client, plan.changes)


def _depends_on_nodes(error: Exception) -> bool:
    if not isinstance(error, QuorumqError):
        return False
    lacks_store = error.reason == "BAD_CONFIG" and "setting remote_store" in error.message
    return lacks_store or error.reason == "NOT_ENOUGH_NODES"
