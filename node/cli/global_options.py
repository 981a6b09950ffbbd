"""Options shared by all client commands, accepted before or after the command name."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import click

from node.cli.numbers import Seconds


@dataclass(frozen=True, slots=True)
class GlobalOptions:
    """The effective values. If `servers` is None, the client library's default applies."""

    servers: str | None = None
    output: str = "table"
    timeout_s: float = 30.0


def global_options(*, hidden: bool = False) -> list[click.Parameter]:
    """Returns options that store their values in `ctx.obj`, which subcommands inherit."""
    shared: dict[str, Any] = {"callback": _store, "expose_value": False, "hidden": hidden}
    return [
        click.Option(
            ["--server", "servers"],
            metavar="HOST:PORT,...",
            help="Nodes to connect to; one reachable node is enough. Default: QUORUMQ_SERVERS, or"
            " the ports of `quorumq dev` (127.0.0.1:9400 to 9402).",
            **shared,
        ),
        click.Option(
            ["-o", "--output"],
            type=click.Choice(["table", "json", "jsonl"]),
            help="Output format: a table, one JSON document, or one JSON object per line."
            " Default: table.",
            **shared,
        ),
        click.Option(
            ["--timeout", "timeout_s"],
            type=Seconds(min=0, min_open=True),
            help="Timeout for each request, in seconds or with a unit. Default: 30s.",
            **shared,
        ),
    ]


def add_global_options(command: click.Command) -> None:
    """Makes `command` and its subcommands accept the global options."""
    taken = {name for parameter in command.params for name in parameter.opts}
    command.params += [one for one in global_options(hidden=True) if taken.isdisjoint(one.opts)]
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            add_global_options(subcommand)


def _store(ctx: click.Context, parameter: click.Parameter, value: Any) -> None:
    current = ctx.ensure_object(GlobalOptions)
    if isinstance(value, str | float):
        changes: dict[str, Any] = {str(parameter.name): value}
        ctx.obj = replace(current, **changes)
