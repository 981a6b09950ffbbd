"""Implements `quorumq user`."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Any

import click

from node.cli.completion import complete_user
from node.cli.framework import option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import as_dict, shown_time
from node.cli.framework.secret_input import ask_secret, new_password
from node.cli.framework.session import change, confirm, current_output, run, yes_option
from node.cli.security.lockout import confirm_lockout
from quorumq import Client
from quorumq.v1 import security_pb2 as pb

_COLUMNS = (
    ("user", "name"),
    ("password", "has_password"),
    ("imported hash", "has_imported_hash"),
    ("disabled", "disabled"),
    ("created", "created"),
)

_user_argument = click.argument("name", shell_complete=complete_user)
_password_option = click.option(
    "--new-password-file",
    "file",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="File with the user's password, or - for standard input.",
)


@click.group("user", cls=CommandGroup)
def command() -> None:
    """Create, list, disable and delete users."""


@command.command("create")
@click.argument("name")
@option.flag("--ask-password", help="Prompt for the user's password.")
@_password_option
def create(name: str, ask_password: bool, file: str | None) -> None:
    """Create a user without any rights.

    A user without a password authenticates with a token or a client certificate.
    """
    if ask_password and file is not None:
        raise click.UsageError("give either --ask-password or --new-password-file")
    password = new_password(file) if ask_password or file is not None else None
    user = change(lambda client: client.security.create_user(name, password=password))
    current_output().one(_row(user))


@command.command("list")
def list_users() -> None:
    """List users by name."""
    users = run(lambda client: client.security.list_users())
    current_output().items([_row(user) for user in users], _COLUMNS)


@command.command("password")
@_user_argument
@_password_option
@option.flag("--remove", help="Remove the password instead.")
def change_password(name: str, file: str | None, remove: bool) -> None:
    """Change a password, which ends the streams that were opened with the old one.

    The new password comes from a prompt, standard input or --new-password-file. To change your
    own, log in with the current one. With a token or a certificate, a terminal prompts for it
    unless you are an administrator.
    """
    if remove and file is not None:
        raise click.UsageError("give either --remove or --new-password-file")
    current = ""
    if not remove and sys.stdin.isatty() and run(partial(_needs_current_password, name)):
        current = ask_secret("current password")
    _alter(name, password="" if remove else new_password(file), current_password=current)


async def _needs_current_password(name: str, client: Client) -> bool:
    caller = await client.security.whoami()
    is_administrator = any(one.cluster and one.action == pb.ACL_ACTION_ADMIN for one in caller.acls)
    return caller.principal == name and caller.method != "password" and not is_administrator


@command.command("try-login")
@click.argument("name")
@click.option(
    "--config",
    "config_file",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="QUORUMQ_CONFIG",
    show_envvar=True,
    help="A node's configuration file. Its QUORUMQ_* variables apply too.",
)
@click.option("--mqtt-client-id", help="Log in as an MQTT client with this id.")
def try_login(name: str, config_file: Path | None, mqtt_client_id: str | None) -> None:
    """Try an LDAP or HTTP login, and show each step, the groups and the rights.

    The password comes from a prompt or standard input. The command asks the providers itself, so
    run it where a node runs, as an administrator of the cluster.
    """
    from node.cli.security import login_trial  # The other commands need none of a node's code.

    login_trial.try_login(name, mqtt_client_id, config_file)


@command.command("disable")
@_user_argument
@yes_option
def disable(name: str, yes: bool) -> None:
    """Reject all credentials of a user, and end its streams."""
    confirm_lockout(yes, lambda caller: caller.principal == name)
    _alter(name, disabled=True)


@command.command("enable")
@_user_argument
def enable(name: str) -> None:
    """Let a disabled user authenticate again."""
    _alter(name, disabled=False)


@command.command("delete")
@_user_argument
@yes_option
def delete(name: str, yes: bool) -> None:
    """Delete a user with its tokens, ACL entries, quota and MQTT sessions."""
    question = f"Delete user {name} with its tokens, ACL entries, quota and MQTT sessions?"
    confirm(yes, "deleting a user", question)
    confirm_lockout(yes, lambda caller: caller.principal == name)
    sessions = change(lambda client: client.security.delete_user(name))
    if sessions:
        current_output().one({"name": name, "deleted_mqtt_sessions": sessions})


def _alter(name: str, **changes: Any) -> None:
    user = change(lambda client: client.security.alter_user(name, **changes))
    current_output().one(_row(user))


def _row(user: pb.UserInfo) -> dict[str, Any]:
    return {**as_dict(user), "created": shown_time(user.created_at_ms)}
