"""Implements `quorumq quota`."""

from __future__ import annotations

from typing import Any

import click

from node.cli.completion import complete_user
from node.cli.framework import option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import given_namespace
from node.cli.framework.numbers import ByteSize
from node.cli.framework.output import Output, as_dict, shown_bytes
from node.cli.framework.session import change, current_output, options, run

_COLUMNS = (
    ("principal", "principal"),
    ("namespace", "namespace"),
    ("produce/s", "produce_bytes_per_s"),
    ("consume/s", "consume_bytes_per_s"),
    ("connections", "connections_max"),
    ("MQTT sessions", "mqtt_sessions_max"),
    ("partitions", "partitions"),
    ("of", "partitions_max"),
    ("stored", "stored_bytes"),
    ("of", "stored_bytes_max"),
)
_SIZE = ByteSize(0, (1 << 63) - 1)
_COUNT = click.IntRange(0, (1 << 32) - 1)

_owner_options = options(
    option.text(
        "--principal",
        shell_complete=complete_user,
        help="A user, oidc:SUBJECT, ldap:NAME, http:NAME, or '*' for the defaults of all.",
    ),
    click.option("--namespace", callback=given_namespace, help="A namespace."),
)


@click.group("quota", cls=CommandGroup)
def command() -> None:
    """Limit principals and namespaces."""


@command.command("set")
@_owner_options
@click.option(
    "--produce-rate",
    "produce_bytes_per_s",
    type=_SIZE,
    help="Bytes per second that a principal may send to each node, such as 10MB.",
)
@click.option(
    "--consume-rate",
    "consume_bytes_per_s",
    type=_SIZE,
    help="Bytes per second that a principal may receive from each node.",
)
@click.option(
    "--connections",
    "connections_max",
    type=_COUNT,
    help="Connections with calls in progress that a principal may have to each node.",
)
@click.option(
    "--mqtt-sessions",
    "mqtt_sessions_max",
    type=_COUNT,
    help="Persistent MQTT sessions that a principal may have in the cluster.",
)
@click.option("--partitions", "partitions_max", type=_COUNT, help="Partitions of a namespace.")
@click.option(
    "--stored-bytes",
    "stored_bytes_max",
    type=_SIZE,
    help="Stored bytes of a namespace, counting one replica.",
)
def set_quota(principal: str, namespace: str | None, **limits: int | None) -> None:
    """Set limits. Limits that are not given keep their value, and 0 removes a limit."""
    owner = _owner(principal, namespace)
    if all(limit is None for limit in limits.values()):
        raise click.UsageError("give at least one limit")
    wanted: dict[str, Any] = {**owner, **limits}
    quota = change(lambda client: client.security.set_quota(**wanted))
    output = current_output()
    output.one(_for(output, as_dict(quota)))


@command.command("remove")
@_owner_options
def remove(principal: str, namespace: str | None) -> None:
    """Remove all limits of a principal or a namespace."""
    owner = _owner(principal, namespace)
    change(lambda client: client.security.remove_quota(**owner))


@command.command("list")
def list_quotas() -> None:
    """List the quotas, with the current use of namespaces."""
    statuses = [as_dict(one) for one in run(lambda client: client.security.list_quotas())]
    output = current_output()
    output.items([_for(output, status.pop("quota") | status) for status in statuses], _COLUMNS)


def _owner(principal: str, namespace: str | None) -> dict[str, str]:
    if bool(principal) == bool(namespace):
        raise click.UsageError("give either --principal or --namespace")
    return {"principal": principal, "namespace": namespace or ""}


def _for(output: Output, row: dict[str, Any]) -> dict[str, Any]:
    if output.form != "table":
        return row
    return {name: shown_bytes(value) if "bytes" in name else value for name, value in row.items()}
