"""Defines the --namespace option of exchanges, queues and bindings, whose names may contain `/`."""

from __future__ import annotations

import click


def _not_empty(_ctx: click.Context, _: click.Parameter, value: str | None) -> str | None:
    # An unset shell variable must not select the default namespace by accident.
    if value == "":
        raise click.BadParameter("the name is empty")
    return value


namespace_option = click.option(
    "--namespace",
    default="default",
    callback=_not_empty,
    help="The namespace, which AMQP clients call a virtual host. Default: default.",
)
listed_namespace_option = click.option(
    "--namespace", callback=_not_empty, help="List only this namespace."
)
