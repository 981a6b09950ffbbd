"""Implements `quorumq import`."""

from __future__ import annotations

import sys
from collections import defaultdict
from typing import BinaryIO

import click

from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import Output, shown, table
from node.cli.framework.session import change, confirm, current_output, run, yes_option
from node.definitions.parse.findings import Finding
from node.definitions.plan.planner import Accepted
from node.definitions.rabbitmq.definitions import FILE_BYTES_MAX, DefinitionsFile
from node.definitions.rabbitmq.parser import read_export
from node.definitions.rabbitmq.report import ImportReport
from node.definitions.source import DefinitionsSource, Outcome
from node.protocols.rabbitmq_json.items import InvalidDefinitions

_NAMES_SHOWN = 10
_REPEAT = "a part may have been imported, and repeating the command completes it"


@click.group("import", cls=CommandGroup)
def command() -> None:
    """Recreate the topology of another broker."""


@command.command("rabbitmq")
@click.argument("file", type=click.File("rb"))
@option.flag("--dry-run", help="Compare with the cluster, but change nothing.")
@click.option(
    "--vhost",
    help="Import only this virtual host. The export of a single virtual host is imported into it.",
)
@option.flag(
    "--users",
    "with_users",
    help="Also create the users with their password hashes, and grant their permissions.",
)
@yes_option
def rabbitmq(file: BinaryIO, dry_run: bool, vhost: str | None, with_users: bool, yes: bool) -> None:
    """Create the policies, exchanges, queues and bindings of a RabbitMQ definitions file.

    FILE is an export of RabbitMQ; - is standard input. Make it in the management UI, because
    `rabbitmqctl export_definitions` leaves out internal exchanges.
    Messages are not copied, and the command can be repeated. It asks before a change deletes
    existing data; without a terminal or --yes, it leaves that change out. It lists what it cannot
    carry over, and then exits with code 4.
    """
    if vhost == "":
        raise click.BadParameter("the name is empty", param_hint="--vhost")
    try:
        definitions = DefinitionsFile(file.read(FILE_BYTES_MAX + 1), vhost)
        definitions.refuse_native_keys()
        source = DefinitionsSource(read_export(definitions, with_users=with_users), is_import=True)
    except InvalidDefinitions as error:
        raise failures.bad_input(f"{getattr(file, 'name', '-')}: {error}") from error
    can_confirm = yes or (sys.stdin.isatty() and not dry_run)
    outcome = run(lambda client: source.compare(client, omits_losses=not can_confirm))
    if not dry_run:
        if can_confirm:
            _confirm_losses(source, outcome, yes=yes)
        outcome = _make_changes(source, outcome, yes=yes)
    report = ImportReport(outcome)
    print_report(report, current_output(), is_dry_run=dry_run)
    if count := len(report.missing):
        sys.stdout.flush()
        past = "was not" if count == 1 else "were not"
        verb = "cannot be" if dry_run else past
        things = "1 item" if count == 1 else f"{count:,} items"
        raise failures.CommandFailed("INCOMPLETE", f"{things} {verb} carried over")


def _confirm_losses(source: DefinitionsSource, trial: Outcome, *, yes: bool) -> None:
    """Says what the import would delete, and asks. Raises click.Abort or CommandFailed."""
    for item, loss in trial.planner.losses:
        failures.warn(f"{item.kind} {shown(item.name)} in {shown(item.namespace)} {loss.text}")
    if yes or not trial.planner.losses:
        return
    confirm(yes, "deleting data", "Import the definitions and delete this data?")
    # The broker would refuse a greater loss too, but only after the changes before it.
    if run(source.compare).exceeds(trial.lost_messages):
        text = "nothing was changed, because the import would delete more now than was shown"
        raise failures.CommandFailed("OPERATION_CONFLICT", text)


def _make_changes(source: DefinitionsSource, trial: Outcome, *, yes: bool) -> Outcome:
    accepted = Accepted.ANYTHING if yes else Accepted.AS_SHOWN
    try:
        return change(lambda client: source.apply(client, trial, accepted=accepted))
    except failures.CommandFailed as failure:
        if trial.planner.changes:
            failure.message += f"; {_REPEAT}"
            if failure.exit_code == failures.UNAVAILABLE:
                failure.exit_code = failures.OUTCOME_UNKNOWN
        raise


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
    groups: dict[tuple[str, str], list[Finding]] = defaultdict(list)
    for finding in report.findings:
        if finding.level == level:
            groups[finding.problem, finding.advice].append(finding)
    if groups:
        print(heading)
    for (problem, advice), found in groups.items():
        for finding in found[:_NAMES_SHOWN]:
            kind, vhost, name = finding.item
            suffix = f" in {shown(vhost)}" if vhost else ""
            print(f"  {kind} {shown(name)}{suffix}")
        if len(found) > _NAMES_SHOWN:
            print(f"  and {len(found) - _NAMES_SHOWN:,} more, which -o json lists")
        print(f"      {shown(f'{problem} {advice}'.strip())}")
    if groups:
        print()
