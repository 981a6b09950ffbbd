"""Defines `quorumq definitions export`, `diff` and `apply`."""

from __future__ import annotations

import json
import sys
from functools import partial
from typing import TYPE_CHECKING, BinaryIO

import click

from node.cli.definitions.display import ProgressLines, print_changes, print_losses
from node.cli.definitions.errors import as_failures
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import given_namespace
from node.cli.framework.session import ask, change, confirm, current_output, run, yes_option
from node.definitions.descriptions import LATE_LOSS, label, omission_comments
from node.definitions.parse.document import dump
from node.definitions.plan.planner import Accepted
from node.definitions.plan.state import ClusterState

if TYPE_CHECKING:
    from node.definitions.source import DefinitionsSource, Outcome

_REPEAT = "a part may have been applied, and repeating the command completes it"
_file_argument = click.argument("file", type=click.File("rb"))


@click.group("definitions", cls=CommandGroup)
def command() -> None:
    """Keep topics, queues, policies and users in a file."""


@command.command()
@click.option(
    "--namespace",
    "only",
    multiple=True,
    callback=lambda ctx, option, names: tuple(given_namespace(ctx, option, one) for one in names),
    help="Export only this namespace, without users. Can be repeated.",
)
def export(only: tuple[str, ...]) -> None:
    """Print the definitions that the caller may see, as YAML or with -o json.

    Passwords, their hashes and tokens are never included. YAML ends with a list of the omissions.
    With JSON, that list goes to standard error.
    """
    state = ClusterState(only)
    run(lambda client: state.load(client, with_access=True))
    if state.is_partial:
        failures.warn(f"the export has only what {state.caller.principal} may see")
    if current_output().form == "table":
        print(dump(state.exported()))
        print(omission_comments(state), end="")
    else:
        indent = 2 if current_output().form == "json" else None
        print(json.dumps(state.exported(), indent=indent))
        print(omission_comments(state), end="", file=sys.stderr)  # JSON has no comments.


@command.command()
@_file_argument
@option.flag("--prune", help="Also count what `apply --prune` would remove.")
def diff(file: BinaryIO, prune: bool) -> int:
    """Show what `apply` would change. Exits with code 7 if there is anything."""
    trial = _compare(_read(file, prunes=prune))
    print_changes(trial.planner, current_output())
    with as_failures():
        trial.raise_problems("the cluster differs from the file")
    return failures.DRIFT if trial.planner.changes else failures.OK


@command.command()
@_file_argument
@option.flag("--prune", help="Remove what the file lacks, within its sections and namespaces.")
@option.flag(
    "--confirm-empty",
    help="Confirm only the removal of what is empty. A message that arrives meanwhile is lost.",
)
@option.flag(
    "--during-rollout",
    envvar="QUORUMQ_DURING_ROLLOUT",
    show_envvar=True,
    help="Exit with code 1 instead of 4 if nodes that start or restart may end the refusal.",
)
@yes_option
def apply(
    file: BinaryIO, prune: bool, confirm_empty: bool, during_rollout: bool, yes: bool
) -> None:
    """Make the cluster match a file.

    FILE is YAML or JSON, or an export of RabbitMQ; - is standard input. All of it is checked before
    the first change. The command asks before it may delete messages, and can be repeated.
    """
    source = _read(file, prunes=prune)
    is_final = False
    try:
        trial = _compare(source)
        is_final = trial.is_refused_for_good
        with as_failures():
            trial.raise_problems("nothing was changed")
        _confirm_losses(trial, yes=yes, confirms_empty=confirm_empty)
        if trial.planner.losses and not yes:
            _refuse_further_losses(source, trial)
        _make_changes(source, trial, yes=yes)
    except failures.CommandFailed as failure:
        if during_rollout and failure.exit_code == failures.REFUSED and not is_final:
            failure.exit_code = failures.OTHER
        raise


def _read(file: BinaryIO, *, prunes: bool) -> DefinitionsSource:
    # This module is slow to import, and an export does not need it.
    from node.definitions.source import DefinitionsSource

    with as_failures():
        return DefinitionsSource.read(file, prunes=prunes)


def _refuse_further_losses(source: DefinitionsSource, shown: Outcome) -> None:
    """Compares again. The broker would refuse a greater loss too, but only after the changes
    that precede it."""
    now = run(partial(source.compare, on_progress=ProgressLines("checked")))
    if now.exceeds(shown.lost_messages):
        print_losses(now.planner)
        text = "nothing was changed, because the file would delete more now than was shown"
        raise failures.CommandFailed("OPERATION_CONFLICT", text)


def _make_changes(source: DefinitionsSource, trial: Outcome, *, yes: bool) -> None:
    accepted = Accepted.ANYTHING if yes else Accepted.AS_SHOWN
    progress = ProgressLines("made", len(trial.planner.changes))
    apply_file = partial(source.apply, trial=trial, accepted=accepted, on_progress=progress)
    try:
        outcome = change(apply_file)
    except failures.CommandFailed as failure:
        failure.message += f"; {_REPEAT}"
        if failure.exit_code == failures.UNAVAILABLE:
            failure.exit_code = failures.OUTCOME_UNKNOWN
        raise
    print_changes(outcome.planner, current_output())
    with as_failures():
        outcome.raise_problems("only the listed changes were made")


def _confirm_losses(trial: Outcome, *, yes: bool, confirms_empty: bool) -> None:
    is_unconfirmed = trial.empty_removals and not (yes or confirms_empty)
    if is_unconfirmed:
        for item in trial.empty_removals:
            failures.warn(f"the change of {label(item)} {LATE_LOSS}")
    if trial.planner.losses:
        confirm(yes, "deleting messages", "Apply the file and delete these messages?")
    elif is_unconfirmed:
        if not sys.stdin.isatty():
            raise click.UsageError("without a terminal, this needs --confirm-empty or --yes")
        ask("Apply the file?")


def _compare(source: DefinitionsSource) -> Outcome:
    trial = run(partial(source.compare, on_progress=ProgressLines("checked")))
    for note in trial.notes:
        failures.warn(note)
    print_losses(trial.planner)
    return trial
