"""Defines the --namespace option of exchanges, queues and bindings, whose names may contain `/`."""

from __future__ import annotations

import click

from node.store.metadata.topics.model import is_short_name


def given_namespace(_ctx: click.Context, _: click.Parameter, value: str | None) -> str | None:
    # An unset shell variable must not select the default namespace by accident.
    if value == "":
        raise click.BadParameter("the name is empty")
    if value is None or is_short_name(value):
        return value
    # These modules are slow to import, and only a virtual host such as `/prod` needs them.
    from node.base.rpc.errors import RequestRefused
    from node.protocols.amqp.vhosts import namespace_of

    try:
        return namespace_of(value)
    except RequestRefused as error:
        raise click.BadParameter(error.error.message) from error


namespace_option = click.option(
    "--namespace",
    default="default",
    callback=given_namespace,
    help="The namespace, or the name of an AMQP virtual host. Default: default.",
)
listed_namespace_option = click.option(
    "--namespace", callback=given_namespace, help="List only this namespace."
)
