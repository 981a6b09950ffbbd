"""Implements `quorumq token`."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from node.cli.completion import complete_user
from node.cli.framework import failures, option
from node.cli.framework.context_file import write_private
from node.cli.framework.groups import CommandGroup
from node.cli.framework.numbers import Milliseconds
from node.cli.framework.output import as_dict, shown_time
from node.cli.framework.session import change, current_output, run
from quorumq import Client, QuorumqError
from quorumq.v1 import security_pb2 as pb

_COLUMNS = (
    ("token", "token_id"),
    ("kind", "kind"),
    ("user", "user"),
    ("description", "description"),
    ("created", "created"),
    ("expires", "expires"),
)

_user_argument = click.argument("owner", metavar="[USER]", default="", shell_complete=complete_user)


@click.group("token", cls=CommandGroup)
def command() -> None:
    """Create, list and revoke API tokens and access keys."""


@command.command("create")
@_user_argument
@option.text("--description", help="What the token is for.")
@click.option(
    "--ttl",
    "ttl_ms",
    type=Milliseconds(1, (1 << 63) - 1),
    help="How long the token is valid, such as 30d. Default: until it is revoked.",
)
@click.option(
    "--secret-file",
    type=click.Path(dir_okay=False, readable=False, resolve_path=True, path_type=Path),
    help="Write the secret to this file, with mode 0600, instead of printing it.",
)
@option.flag(
    "--access-key",
    help="Create an access key for AWS SDKs. Its id is the token id. The nodes store its secret.",
)
def create(owner: str, ttl_ms: int | None, secret_file: Path | None, **given: Any) -> None:
    """Create a token with the rights of USER, by default the caller.

    The secret is shown only once.
    """

    async def work(client: Client) -> dict[str, Any]:
        created = await client.security.create_token(owner, ttl_ms=ttl_ms or 0, **given)
        if secret_file is None:
            return {**_row(created.token), "secret": created.secret}
        try:
            write_private(secret_file, created.secret + "\n")
        except failures.CommandFailed:
            with suppress(QuorumqError):  # Nobody has the secret, so a leftover token is harmless.
                await client.security.revoke_token(created.token.token_id)
            raise
        return {**_row(created.token), "secret_file": str(secret_file)}

    current_output().one(change(work))


@command.command("list")
@_user_argument
def list_tokens(owner: str) -> None:
    """List the tokens of USER, or all that the caller may see."""
    tokens = run(lambda client: client.security.list_tokens(owner))
    current_output().items([_row(token) for token in tokens], _COLUMNS)


@command.command("revoke")
@click.argument("token_id")
def revoke(token_id: str) -> None:
    """Revoke a token or an access key by its id, and end the calls that use it."""
    change(lambda client: client.security.revoke_token(token_id))


def _row(token: pb.TokenInfo) -> dict[str, Any]:
    expires = shown_time(token.expires_at_ms) if token.HasField("expires_at_ms") else None
    kind = "access key" if token.access_key else "token"
    return {
        **as_dict(token),
        "kind": kind,
        "created": shown_time(token.created_at_ms),
        "expires": expires,
    }
