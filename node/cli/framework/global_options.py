"""Options shared by all client commands, accepted before or after the command name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import click

from node.cli.framework.failures import CommandFailed
from node.cli.framework.numbers import Seconds


@dataclass(frozen=True, slots=True)
class GlobalOptions:
    """The effective values. target.py fills in what the flags leave open."""

    servers: str | None = None
    output: str = "table"
    timeout_s: float = 30.0
    context: str | None = None
    security: Mapping[str, Any] = field(default_factory=dict)  # keyword arguments of `connect`


# Tokens and passwords have no flag, because other users can read a process's arguments.
_SECURITY_FLAGS = {
    "ca_file": "CA certificates to trust. Implies TLS.",
    "cert_file": "Client certificate to authenticate with. Implies TLS.",
    "key_file": "Private key of the client certificate.",
    "server_name": "Name to expect in the nodes' certificates, instead of the host. Implies TLS.",
    "token_file": "File with an API token, the root token or a JWT.",
    "user": "User to log in as. Prompts for the password if none is configured.",
    "password_file": "File with the password of --user.",
}


def global_options(*, hidden: bool = False) -> list[click.Parameter]:
    """Returns options that store their values in `ctx.obj`, which subcommands inherit."""
    shared: dict[str, Any] = {"callback": _store, "expose_value": False, "hidden": hidden}
    return [
        click.Option(
            ["--server", "servers"],
            metavar="HOST:PORT,...",
            help="Nodes to connect to; one reachable node is enough. Default: QUORUMQ_SERVERS, the"
            " context, or the ports of `quorumq dev` (127.0.0.1:9400 to 9402).",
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
        click.Option(
            ["--context"],
            metavar="NAME",
            shell_complete=complete_context,
            help="Saved servers and credentials to use. Default: QUORUMQ_CONTEXT, or the current"
            " context.",
            **shared,
        ),
        click.Option(
            ["--tls/--no-tls"],
            default=None,
            help="Use TLS with the system's CAs, or allow credentials without TLS.",
            **shared,
        ),
        *(
            click.Option(
                ["--" + name.replace("_", "-")],
                type=click.Path(readable=False) if name.endswith("_file") else str,
                metavar="FILE" if name.endswith("_file") else "NAME",
                help=text,
                **shared,
            )
            for name, text in _SECURITY_FLAGS.items()
        ),
    ]


def complete_context(_ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    from node.cli.framework import context_file  # It imports gRPC, which `--help` does not need.

    try:
        return sorted(name for name in context_file.load().by_name if name.startswith(incomplete))
    except CommandFailed:
        return []


def add_global_options(command: click.Command) -> None:
    """Makes `command` and its subcommands accept the global options."""
    taken = {name for parameter in command.params for name in parameter.opts}
    command.params += [one for one in global_options(hidden=True) if taken.isdisjoint(one.opts)]
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            add_global_options(subcommand)


def _store(ctx: click.Context, parameter: click.Parameter, value: Any) -> None:
    current = ctx.ensure_object(GlobalOptions)
    if isinstance(value, str | float | bool):
        changes: dict[str, Any] = {str(parameter.name): value}
        if parameter.name == "tls" or parameter.name in _SECURITY_FLAGS:
            changes = {"security": {**current.security, **changes}}
        elif parameter.name == "context" and not value:
            # An unset shell variable must not select the current context by accident.
            raise click.BadParameter("the name is empty")
        ctx.obj = replace(current, **changes)
