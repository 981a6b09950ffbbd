"""Implements `quorumq vhost`."""

from __future__ import annotations

import click

from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import as_dict
from node.cli.framework.session import current_output, run
from node.definitions.plan.virtual_hosts import list_hosts
from node.protocols.amqp.vhosts import vhost_of

_COLUMNS = (
    ("name", "name"),
    ("default queue type", "default_queue_type"),
    ("queue limit", "queues_max"),
    ("connection limit", "connections_max"),
    ("tags", "tags"),
    ("description", "description"),
)


@click.group("vhost", cls=CommandGroup)
def command() -> None:
    """Show the settings and limits of virtual hosts."""


@command.command("list")
def list_virtual_hosts() -> None:
    """List the virtual hosts that have settings. `definitions apply` changes them."""
    hosts = run(lambda client: list_hosts(client.admin))
    rows = [{"name": vhost_of(host.namespace), **as_dict(host)} for host in hosts]
    current_output().items(rows, _COLUMNS)
