"""Implements `quorumq import`."""

from __future__ import annotations

import sys
from collections import defaultdict
from functools import partial
from typing import BinaryIO

import click

from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import Output, shown, table
from node.cli.framework.session import confirm, current_output, run, yes_option
from node.definitions.plan.planner import Item
from node.definitions.rabbitmq.applying import TopologyImporter
from node.definitions.rabbitmq.definitions import FILE_BYTES_MAX, DefinitionsFile
from node.definitions.rabbitmq.plan import ImportPlan
from node.definitions.rabbitmq.report import ImportFinding, ImportItem, ImportReport
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq.v1.policies_pb2 import PolicyImpact

_NAMES_SHOWN = 10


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

    FILE comes from `rabbitmqctl export_definitions` or the management UI; - is standard input.
    Messages are not copied, and the command can be repeated. It asks before a change deletes
    existing data; without a terminal or --yes, it leaves that change out. It lists what it cannot
    carry over, and then exits with code 4.
    """
    if vhost == "":
        raise click.BadParameter("the name is empty", param_hint="--vhost")
    report = ImportReport()
    try:
        definitions = DefinitionsFile(file.read(FILE_BYTES_MAX + 1), vhost)
        plan = ImportPlan(definitions, report, with_users=with_users)
    except InvalidDefinitions as error:
        raise failures.bad_input(str(error)) from error
    previews: dict[Item, PolicyImpact] = {}
    importer = partial(
        TopologyImporter,
        plan=plan,
        report=report,
        is_dry_run=dry_run,
        allow_data_loss=yes,
        confirmed=set() if dry_run else _confirmed_losses(plan, previews, yes=yes),
        shown=previews,
    )
    try:
        run(lambda client: importer(client).run(), changes=not dry_run)
    except failures.CommandFailed as failure:
        if report.has_changes and not dry_run:
            failure.message += "; a part was imported, and repeating the command completes it"
            if failure.exit_code == failures.UNAVAILABLE:
                failure.exit_code = failures.OUTCOME_UNKNOWN
        raise
    print_report(report, current_output(), is_dry_run=dry_run)
    if report.missing:
        sys.stdout.flush()
        past = "was not" if report.missing == 1 else "were not"
        verb = "cannot be" if dry_run else past
        things = "1 item" if report.missing == 1 else f"{report.missing:,} items"
        raise failures.CommandFailed("INCOMPLETE", f"{things} {verb} carried over")


def _confirmed_losses(
    plan: ImportPlan, previews: dict[Item, PolicyImpact], *, yes: bool
) -> set[ImportItem]:
    """Says what the import would delete, asks, and returns those items. It adds their previews
    to `previews`. Raises click.Abort."""
    can_confirm = yes or sys.stdin.isatty()
    if not can_confirm:
        return set()
    losses = _losses_of(plan, previews)
    for item, loss in losses:
        failures.warn(f"{item.kind} {shown(item.name)} in {shown(item.vhost)} {loss}")
    if losses and not yes:
        confirm(yes, "deleting data", "Import the definitions and delete this data?")
        # The broker would refuse a greater loss too, but only after the changes before it.
        if not set(_losses_of(plan, {})) <= set(losses):
            text = "nothing was changed, because the import would no longer delete what was shown"
            raise failures.CommandFailed("OPERATION_CONFLICT", text)
    return {item for item, _ in losses}


def _losses_of(
    plan: ImportPlan, previews: dict[Item, PolicyImpact]
) -> list[tuple[ImportItem, str]]:
    trial = ImportReport()
    importer = partial(
        TopologyImporter,
        plan=plan,
        report=trial,
        is_dry_run=True,
        allow_data_loss=True,
        shown=previews,
    )
    run(lambda client: importer(client).run())
    return trial.losses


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
            suffix = f" in {shown(one.vhost)}" if one.vhost else ""
            print(f"  {one.kind} {shown(one.name)}{suffix}")
        if len(found) > _NAMES_SHOWN:
            print(f"  and {len(found) - _NAMES_SHOWN:,} more, which -o json lists")
        print(f"      {shown(f'{problem} {advice}'.strip())}")
    if groups:
        print()
