"""Implements `quorumq policy`."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import redirect_stdout
from copy import deepcopy
from typing import Any

import click

from node.base.impact_text import described_loss
from node.cli.completion import complete_exchange, complete_policy, complete_queue
from node.cli.framework import failures, option
from node.cli.framework.configs import settings_given
from node.cli.framework.controls import rate_option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import permit_for, print_losses
from node.cli.framework.namespaces import listed_namespace_option, namespace_option
from node.cli.framework.numbers import Milliseconds
from node.cli.framework.output import Output, as_dict, shown
from node.cli.framework.session import change, confirm, current_output, options, run, yes_option
from node.cli.resources.effective_settings import readable_settings
from node.cli.resources.queues import limit_options
from node.cli.resources.topics import retention_options
from quorumq.policies import POLICY_MATCHINGS, POLICY_TARGETS
from quorumq.v1 import policies_pb2 as pb

_COLUMNS = (
    ("namespace", "namespace"),
    ("policy", "name"),
    ("operator", "is_operator"),
    ("pattern", "pattern"),
    ("applies to", "target"),
    ("priority", "priority"),
    ("settings", "settings"),
    ("matching", "matching"),
)

_identity = options(
    click.argument("name", shell_complete=complete_policy),
    namespace_option,
    option.flag(
        "--operator",
        "is_operator",
        help="An operator policy, whose limits no queue or policy can exceed.",
    ),
)
_safeguards = options(
    option.flag("--dry-run", help="Show the impact, but change nothing."),
    yes_option,
)


@click.group("policy", cls=CommandGroup)
def command() -> None:
    """Set, list, describe and delete policies.

    A policy gives settings to the present and future queues, topics and exchanges whose names match
    its pattern. Of the matching policies, only the one with the highest priority applies.
    """


@command.command("set")
@_identity
@click.option(
    "--pattern",
    required=True,
    metavar="REGEX",
    help="A regular expression that may match any part of a name. '' matches all names.",
)
@option.with_default(
    "--apply-to",
    type=click.Choice(list(POLICY_TARGETS)),
    default="all",
    help="The kind of resources that it matches.",
)
@click.option(
    "--priority",
    type=click.IntRange(-(1 << 31), (1 << 31) - 1),
    default=0,
    help="The matching policy with the highest priority applies. Default: 0.",
)
@click.option(
    "--matching",
    type=click.Choice(list(POLICY_MATCHINGS)),
    help="With rabbitmq, it skips the queue types that lack one of its keys. Default: native.",
)
@limit_options
@click.option(
    "--dead-letter-queue",
    shell_complete=complete_queue,
    help="Queue for dead letters: the default exchange with this routing key.",
)
@click.option(
    "--retry-delay",
    "retry_delay_ms",
    type=Milliseconds(0),
    help="Delay after the first failed delivery. It doubles with each further one.",
)
@click.option(
    "--retry-delay-max", "retry_delay_ms_max", type=Milliseconds(0), help="Longest retry delay."
)
@retention_options
@click.option(
    "--alternate-exchange",
    shell_complete=complete_exchange,
    help="Exchange for messages that match no binding of an exchange.",
)
@click.option(
    "--protected",
    is_flag=True,
    default=None,
    help="Refuse deletions and purges, whatever the priorities of other matching policies.",
)
@option.flag("--paused", default=None, help="Pause the queues until the policy changes.")
@rate_option(help="Limit the deliveries of each queue, such as 20/s or 100/min.")
@_safeguards
def set_policy(
    dead_letter_queue: str | None,
    rate: dict[str, Any] | None,
    dry_run: bool,
    yes: bool,
    **given: Any,
) -> None:
    """Create a policy, or replace it as a whole. Asks first if that would delete data."""
    if dead_letter_queue is not None:
        route = {"dead_letter_exchange": "", "dead_letter_routing_key": dead_letter_queue}
        if not dead_letter_queue:
            raise click.BadParameter("the name is empty", param_hint="--dead-letter-queue")
        if any(given[name] is not None for name in route):
            raise click.UsageError(
                "--dead-letter-queue cannot be used with --dead-letter-exchange or"
                " --dead-letter-routing-key"
            )
        given |= route
    names = pb.PolicySettings.DESCRIPTOR.fields_by_name
    given |= rate or {}
    settings = {name: given.pop(name, None) for name in names if name in given}
    given |= settings_given(pb.PolicySettings, (), settings)

    response = _change(
        lambda client, **how: client.policies.set_policy(**given, **how), dry_run=dry_run, yes=yes
    )
    output = current_output()
    if output.form == "table":
        _show(response.policy, output)
    _conclude(response, output, dry_run=dry_run)


@command.command("set-matching")
@_identity
@click.argument("rule", type=click.Choice(list(POLICY_MATCHINGS)))
@_safeguards
def set_matching(rule: str, dry_run: bool, yes: bool, **named: Any) -> None:
    """Change which types of queues a policy skips. Asks first if that would delete data."""
    listed = _find(**named)
    policy = deepcopy(listed)
    policy.matching = POLICY_MATCHINGS[rule]
    response = _change(
        lambda client, **how: client.policies.put_policy(policy, expected=listed, **how),
        dry_run=dry_run,
        yes=yes,
    )
    _conclude(response, current_output(), dry_run=dry_run)


@command.command("list")
@listed_namespace_option
def list_policies(namespace: str | None) -> None:
    """List policies and operator policies."""
    found = run(lambda client: client.policies.list_policies(namespace=namespace))
    columns: list[tuple[str, str]] = list(_COLUMNS)
    if any(map(_scope, found)):
        columns.append(("scope", "scope"))
    current_output().messages(found, columns, _row)


@command.command("describe")
@_identity
def describe(name: str, namespace: str, is_operator: bool) -> None:
    """Show a policy."""
    _show(_find(name, namespace, is_operator), current_output())


def _find(name: str, namespace: str, is_operator: bool) -> pb.Policy:
    for policy in run(lambda client: client.policies.list_policies(namespace=namespace)):
        if (policy.name, policy.is_operator) == (name, is_operator):
            return policy
    raise _not_found(name, namespace, is_operator)


@command.command("delete")
@_identity
@_safeguards
def delete(dry_run: bool, yes: bool, **named: Any) -> None:
    """Delete a policy. Asks first if what applies in its place would delete data."""
    response = _change(
        lambda client, **how: client.policies.delete_policy(**named, **how),
        dry_run=dry_run,
        yes=yes,
    )
    if not response.existed:
        raise _not_found(**named)
    if not dry_run and current_output().form == "table":
        print(f"Deleted {shown(named['name'])}.")
    _conclude(response, current_output(), dry_run=dry_run)


def _change[R: (pb.SetPolicyResponse, pb.DeletePolicyResponse)](
    call: Callable[..., Awaitable[R]], *, dry_run: bool, yes: bool
) -> R:
    """Returns the result of a validation, after making the change unless it is a dry run."""
    checked = run(lambda client: call(client, validate_only=True))
    impact = checked.impact
    for warning in impact.warnings:
        failures.warn(shown(warning))
    if dry_run:
        return checked
    if impact.may_delete_data:
        if not yes:
            with redirect_stdout(sys.stderr):
                print_losses(impact)
        loss = described_loss(impact)
        confirm(yes, f"this change {loss}. Making it", f"This change {loss}. Continue?")
    change(lambda client: call(client, **permit_for(impact, yes=yes)))
    return checked


def _conclude[R: (pb.SetPolicyResponse, pb.DeletePolicyResponse)](
    response: R, output: Output, *, dry_run: bool
) -> None:
    if output.form != "table":
        output.one({"dry_run": dry_run, **as_dict(response)})
        return
    impact = response.impact
    queues = impact.changed_queues
    topics = impact.changed_topics
    bound = "at least " if impact.unexamined_resources else ""
    print(
        f"Affected queues: {bound}{queues:,}, topics: {bound}{topics:,},"
        f" exchanges: {impact.changed_exchanges:,}."
    )
    print_losses(impact)
    if impact.may_delete_data:
        print(f"This change {described_loss(impact)}.")
    if dry_run:
        print("This was a dry run. Nothing was changed.")


def _show(policy: pb.Policy, output: Output) -> None:
    if output.form != "table":
        output.one(as_dict(policy))
        return
    row = _row(policy)
    if not policy.ignored_keys_json:
        del row["ignored_keys_json"]
    settings = row.pop("settings") or {}
    output.one(row | settings)


def _row(policy: pb.Policy) -> dict[str, Any]:
    row = as_dict(policy)
    for field in "mirrors", "promotions_ms", "earlier_ttls":
        row.pop(field, None)
    if scope := _scope(policy):
        row["scope"] = scope
    return row | {
        "pattern": policy.pattern or "''",
        "target": row["target"].lower().replace("_", "-"),
        "matching": row["matching"].lower() if policy.matching else "before version 25",
        "settings": readable_settings(policy.settings) or None,
    }


def _scope(policy: pb.Policy) -> str:
    if policy.mirrors:
        return f"the copies of mirror {', '.join(policy.mirrors)}"
    return "promoted copies and newer resources" if policy.promotions_ms else ""


def _not_found(name: str, namespace: str, is_operator: bool) -> failures.CommandFailed:
    kind = "operator policy" if is_operator else "policy"
    hint = "" if is_operator else ". An operator policy needs --operator"
    text = f"there is no {kind} {name} in {namespace}{hint}"
    return failures.CommandFailed("POLICY_NOT_FOUND", text)
