"""Implements `quorumq context`."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import click

from node.cli.framework import context_file, failures, option
from node.cli.framework.context_file import NamedContext
from node.cli.framework.global_options import complete_context
from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import Output
from node.cli.framework.secret_input import ask_secret
from node.cli.framework.session import current_output, current_settings
from node.cli.framework.target import with_flags
from quorumq.security_options import VARIABLES, ConnectOptions
from quorumq.servers import bootstrap_endpoints

_NAME = re.compile(r"[A-Za-z0-9._@-]{1,200}")
_COLUMNS = (
    ("current", "current"),
    ("context", "name"),
    ("servers", "servers"),
    ("TLS", "tls"),
    ("credentials", "credentials"),
)


@click.group("context", cls=CommandGroup)
def command() -> None:
    """Save and switch between clusters and credentials.

    Flags and QUORUMQ_* variables take precedence over a context. A context is ignored if they name
    servers that it does not list.
    """


@command.command("set")
@click.argument("name", shell_complete=complete_context)
@click.option(
    "--store",
    type=click.Choice(["token", "password"]),
    help="Save this secret in the context, reading it from a prompt or standard input.",
)
@option.repeated(
    "--unset",
    type=click.Choice([name.replace("_", "-") for name in VARIABLES]),
    help="Remove this setting. May be repeated.",
)
@option.flag("--use", help="Also make it the current context.")
def set_context(name: str, store: str | None, unset: tuple[str, ...], use: bool) -> None:
    """Create or change a context.

    It saves the flags --server, --tls, --no-tls, --ca-file, --cert-file, --key-file, --server-name,
    --token-file, --user and --password-file. Settings that are not given keep their value, and a
    new kind of credentials replaces the previous one.
    """
    if not _NAME.fullmatch(name):
        raise click.BadParameter("use 1 to 200 characters of A-Za-z0-9._@-", param_hint="NAME")
    settings = current_settings()
    given = {**settings.security, **({store: ask_secret(store)} if store else {})}
    removed: dict[str, Any] = {key.replace("-", "_"): None for key in unset}
    with context_file.editing() as contexts:
        old = contexts.by_name.get(name, NamedContext((), ConnectOptions()))
        if settings.servers is None and not old.servers:
            raise click.UsageError("a new context needs --server")
        try:
            servers = bootstrap_endpoints(settings.servers or old.servers)
            options = ConnectOptions(**given).with_absolute_paths()
            options = options.over(replace(old.options, **removed))
            options.check_conflicts()
        except ValueError as error:
            raise click.UsageError(with_flags(str(error))) from None
        context = contexts.by_name[name] = NamedContext(tuple(servers), options)
        if use:
            contexts.current = name
    Output(settings.output).one(_row(name, context, contexts.current))


@command.command("use")
@click.argument("name", required=False, shell_complete=complete_context)
@option.flag("--none", help="Stop using a context by default.")
def use_context(name: str | None, none: bool) -> None:
    """Make a context the current one."""
    if none == (name is not None):
        raise click.UsageError("give either a NAME or --none")
    with context_file.editing() as contexts:
        if name is not None:
            contexts.named(name)
        contexts.current = name
    if (selected := contexts.selected(None)) != name:
        failures.warn(f"{context_file.CONTEXT_VARIABLE} still selects {selected}")
    current_output().one({"current": name})


@command.command("list")
def list_contexts() -> None:
    """List the contexts without their secrets."""
    settings = current_settings()
    contexts = context_file.load()
    current = contexts.selected(settings.context)
    rows = [_row(name, context, current) for name, context in sorted(contexts.by_name.items())]
    Output(settings.output).items(rows, _COLUMNS)


@command.command("current")
def current_context() -> None:
    """Print the name of the context that commands use. JSON output includes its settings."""
    settings = current_settings()
    contexts = context_file.load()
    name = contexts.selected(settings.context)
    if name is None:
        message = "no context is in use; select one with `quorumq context use NAME`"
        raise failures.CommandFailed("CONTEXT_NOT_FOUND", message)
    row = _row(name, contexts.named(name), name)
    if settings.output == "table":
        print(name)
    else:
        Output(settings.output).one(row)


@command.command("delete")
@click.argument("name", shell_complete=complete_context)
def delete_context(name: str) -> None:
    """Delete a context. Its token stays valid until it is revoked."""
    with context_file.editing() as contexts:
        contexts.named(name)
        del contexts.by_name[name]
        if contexts.current == name:
            contexts.current = None


def _row(name: str, context: NamedContext, current: str | None) -> dict[str, Any]:
    options = context.options
    credentials = None
    if options.token or options.token_file:
        credentials = "token"
    elif options.user:
        credentials = "password"
    elif options.cert_file:
        credentials = "certificate"
    hidden = ("tls", "token", "password")
    return {
        "name": name,
        "current": name == current,
        "servers": list(context.servers),
        "tls": options.uses_tls,
        "credentials": credentials,
        **{key: value for key, value in options.given().items() if key not in hidden},
    }
