"""Implements `quorumq mirror`.

A *drain* is a mirror that removes the messages from its source. The state DRAINING is unrelated: in
it, a planned promotion copies the rest, before PROMOTING and PROMOTED.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Any

import click

from node.cli.completion import complete_mirror
from node.cli.framework import failures
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import (
    Permit,
    alteration_options,
    confirm_alteration,
    permit_for,
    show_dry_run,
    warn_of_losses,
)
from node.cli.framework.namespaces import given_namespace
from node.cli.framework.numbers import ByteSize, Milliseconds, Seconds, lifetime_option
from node.cli.framework.session import (
    confirm,
    current_output,
    options,
    pairs_option,
    parse_pairs,
    run,
    yes_option,
)
from node.cli.mirrors.display import progress_line, show_estimate, show_list, show_mirror, show_plan
from node.cli.mirrors.source import (
    given_secrets,
    naming_flags,
    secret_options,
    source_arguments,
    source_options,
)
from quorumq import Client, methods
from quorumq.errors import (
    ConnectionLost,
    NotFound,
    PermissionDenied,
    RequestTimeout,
    Unauthenticated,
    Unavailable,
)
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact

_POLL_S = 0.25
_DRAIN_WARNING_SUBJECT = "unless consumers are quick enough, this drain"
_PLAINTEXT_HELP = "Allow a password or token to reach a source beyond loopback without TLS."

_name_argument = click.argument("name", shell_complete=complete_mirror)
_rate_option = click.option(
    "--rate",
    "bytes_per_s",
    type=ByteSize(0, (1 << 63) - 1),
    help="Limit in bytes per second, such as 20MB. 0 means no limit.",
)
_wait_options = options(
    click.option(
        "--wait/--no-wait",
        default=True,
        show_default=True,
        help="Wait for the end. Ctrl-C stops waiting but does not cancel it.",
    ),
    click.option(
        "--wait-max",
        "wait_s",
        type=Seconds(min=0, min_open=True),
        default=300,
        help="How long to wait, in seconds or with a unit. Default: 5m.",
    ),
)


@click.group("mirror", cls=CommandGroup)
def command() -> None:
    """Copy another cluster or broker into this one, and take over from it.

    Run these commands against the destination. The copied topics are read-only until the mirror is
    promoted.
    """


@command.command("create")
@click.argument("name")
@click.option(
    "--from",
    "url",
    required=True,
    metavar="URL",
    help="The source, as SCHEME://HOST:PORT. The scheme is quorumq, kafka, redis, amqp, openwire,"
    " stomp or sqs. Schemes such as amqps, rediss and stomp+ssl imply TLS.",
)
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    callback=lambda ctx, option, names: [given_namespace(ctx, option, name) for name in names],
    help="Copy only this namespace of a quorumq source. Can be repeated.",
)
@click.option(
    "--pattern",
    default="",
    metavar="REGEX",
    help="Copy only the topics, queues or keys in whose names this regular expression occurs.",
)
@click.option(
    "--include-users",
    "include_security",
    is_flag=True,
    help="Also copy the users, tokens, ACL entries and quotas of a quorumq source.",
)
@click.option(
    "--drain",
    is_flag=True,
    help="Allow removing messages from the source. Required for amqp, openwire, stomp and sqs.",
)
@click.option(
    "--into",
    "target_namespace",
    metavar="NAMESPACE",
    callback=given_namespace,
    help="The namespace for the data of another kind of broker. Default: that of the virtual host"
    " or database in the address, or else default.",
)
@_rate_option
@click.option(
    "--replication-factor",
    type=click.IntRange(1, (1 << 32) - 1),
    help="Replicas of the copied topics. Default: the cluster's default.",
)
@lifetime_option(
    "--keep-deleted",
    "keep_deleted_ms",
    type=Milliseconds(0, (1 << 63) - 1),
    help="How long to keep the copy of a topic that the source has deleted. Default: 1d for a"
    " quorumq source, and otherwise until you delete it.",
)
@pairs_option("--option", "pairs", help="A setting of this kind of source. Can be repeated.")
@source_options
@click.option("--allow-plaintext", is_flag=True, help=_PLAINTEXT_HELP)
@click.option("--dry-run", is_flag=True, help="List what would be copied, but change nothing.")
@yes_option
def create(name: str, url: str, pairs: tuple[str, ...], yes: bool, **given: Any) -> None:
    """Create a mirror, after checking that its source can be used.

    A drain asks first if a TTL or retention here would delete messages that the source would keep.
    """
    source = source_arguments(url, given)
    arguments = {key: value for key, value in given.items() if value is not None} | source
    arguments["options"] = dict(parse_pairs(pairs, option="--option"))

    def call(**changed: bool | bytes) -> pb.CreateMirrorResponse:
        values: dict[str, Any] = arguments | changed
        with naming_flags():
            return run(
                lambda client: client.mirrors.create_mirror(name, **values),
                changes=not values["dry_run"],
            )

    try:
        response = call(allow_data_loss=yes and given["drain"])
        warn_of_losses(response.impact, _DRAIN_WARNING_SUBJECT)
    except failures.CommandFailed as failure:
        if "allow_data_loss is needed" not in failure.message:
            raise
        impact = call(dry_run=True).impact
        warn_of_losses(impact, _DRAIN_WARNING_SUBJECT)
        confirm(yes, "a drain that may delete messages", "The source keeps no copy. Continue?")
        response = call(allow_data_loss=True, consent=impact.consent)
    if given["dry_run"]:
        show_plan(response, current_output())
    else:
        show_mirror(response.mirror, current_output())


@command.command("list")
def list_mirrors() -> None:
    """List mirrors, including those with which other clusters copy this one."""
    show_list(run(lambda client: client.mirrors.list_mirrors()), current_output())


@command.command("status")
@_name_argument
def status(name: str) -> None:
    """Show a mirror's lag, its problems, and the parts that are furthest behind."""
    show_mirror(run(lambda client: client.mirrors.get_mirror(name)), current_output())


@command.command("pause")
@_name_argument
def pause(name: str) -> None:
    """Stop copying until the mirror is resumed."""
    mirror = run(lambda client: client.mirrors.pause_mirror(name), changes=True)
    show_mirror(mirror, current_output())


@command.command("resume")
@_name_argument
@click.option(
    "--replace",
    is_flag=True,
    help="Move the topics that conflict with the source's to the namespace set-aside, and copy"
    " them anew. Delete the definitions that the status lists as conflicts.",
)
@yes_option
def resume(name: str, replace: bool, yes: bool) -> None:
    """Continue copying, retry what has a problem, or cancel a promotion that is still draining."""
    if replace:
        question = f"Set aside the topics, and delete the definitions, that conflict with {name}?"
        confirm(yes, "replacing topics", question)
    mirror = run(
        lambda client: client.mirrors.resume_mirror(name, replace_conflicts=replace), changes=True
    )
    show_mirror(mirror, current_output())


@command.command("alter")
@_name_argument
@_rate_option
@click.option(
    "--allow-data-loss/--no-allow-data-loss",
    default=None,
    help="Whether a drain fills queues whose limits delete messages that the source would keep.",
)
@click.option("--allow-plaintext/--no-allow-plaintext", default=None, help=_PLAINTEXT_HELP)
@click.option(
    "--secrets",
    "replaces",
    is_flag=True,
    help="Replace all secrets with those in the environment. Any of the next options implies it.",
)
@secret_options
@alteration_options
def alter(
    name: str,
    bytes_per_s: int | None,
    allow_data_loss: bool | None,
    allow_plaintext: bool | None,
    replaces: bool,
    dry_run: bool,
    yes: bool,
    **files: Any,
) -> None:
    """Change a mirror's settings, or replace its secrets.

    If --allow-data-loss would delete messages, it asks first, and a script needs --yes.
    """
    secrets = given_secrets(files) if replaces or any(files.values()) else {}
    if secrets and not any(secrets.values()):
        raise click.UsageError("neither QUORUMQ_SOURCE_PASSWORD nor QUORUMQ_SOURCE_TOKEN is set")
    if bytes_per_s is None and allow_data_loss is None and allow_plaintext is None and not secrets:
        raise click.UsageError("nothing to change")

    async def estimate(client: Client) -> PolicyImpact:
        alteration = pb.AlterMirrorRequest(
            name=name,
            bytes_per_s=bytes_per_s,
            allow_data_loss=allow_data_loss,
            allow_plaintext=allow_plaintext,
            secrets=secrets or None,
        )
        request = pb.PreviewMirrorAlterationRequest(alteration=alteration)
        return (await client.mirrors._call(methods.PREVIEW_MIRROR_ALTERATION, request)).impact

    with naming_flags():
        if dry_run:
            show_dry_run(estimate)
            return
        # No other setting deletes anything.
        permit = confirm_alteration(yes, estimate) if allow_data_loss else Permit()
        mirror = run(
            lambda client: client.mirrors.alter_mirror(
                name,
                bytes_per_s=bytes_per_s,
                allow_data_loss=allow_data_loss,
                allow_plaintext=allow_plaintext,
                consent=permit.get("consent", b""),
                **secrets,
            ),
            changes=True,
        )
    show_mirror(mirror, current_output())


@command.command("promote")
@_name_argument
@click.option(
    "--force", is_flag=True, help="Do not wait for the source, and give up what has not arrived."
)
@click.option("--dry-run", is_flag=True, help="Show what would be deleted, but change nothing.")
@_wait_options
@yes_option
def promote(name: str, force: bool, dry_run: bool, wait: bool, wait_s: float, yes: bool) -> None:
    """End a mirror, and make its topics writable.

    A planned promotion first copies the rest, and makes a quorumq source read-only. Stop the
    clients of any other source yourself.
    """
    impact = run(lambda client: client.mirrors.estimate_promotion(name))
    if dry_run:
        show_estimate(impact, current_output(), is_forced=force)
        return
    warn_of_losses(impact, "this promotion")
    permit = permit_for(impact or PolicyImpact(), yes=yes)
    effect = "lose what has not arrived" if force else "take over from its source"
    confirm(yes, "promoting a mirror", f"Promote mirror {name} and {effect}?")

    async def work(client: Client) -> pb.Mirror | None:
        mirror = await client.mirrors.promote_mirror(name, force=force, **permit)
        pending_states = pb.MIRROR_STATE_DRAINING, pb.MIRROR_STATE_PROMOTING
        return await _watch(client, mirror, pending_states, wait_s) if wait else mirror

    if (mirror := run(work, changes=True)) is None:
        raise failures.CommandFailed("MIRROR_NOT_FOUND", f"mirror {name} was deleted meanwhile")
    show_mirror(mirror, current_output())
    if not wait or mirror.state == pb.MIRROR_STATE_PROMOTED:
        return
    if mirror.state not in (pb.MIRROR_STATE_DRAINING, pb.MIRROR_STATE_PROMOTING):
        raise failures.CommandFailed("CANCELLED", "the promotion was cancelled; see its status")
    text = "the promotion continues. Repeat this command to wait for it"
    if mirror.state == pb.MIRROR_STATE_DRAINING:
        text += (
            ", add --force to give up what has not arrived, or cancel it with"
            f" `quorumq mirror resume {name}`"
        )
    raise failures.CommandFailed("TIMEOUT", text, exit_code=failures.OUTCOME_UNKNOWN)


@command.command("delete")
@_name_argument
@click.option(
    "--delete-topics",
    is_flag=True,
    help="Also delete its read-only topics, including those that it has set aside.",
)
@_wait_options
@yes_option
def delete(name: str, delete_topics: bool, wait: bool, wait_s: float, yes: bool) -> None:
    """Delete a mirror.

    Unless it was promoted, the users, rights, policies and exchanges that it has copied are deleted
    too. Promoted topics stay, and so do set-aside topics with records of their own. At a source
    that has handed over, this makes the topics writable again.
    """
    mirror = run(lambda client: client.mirrors.get_mirror(name))
    question = f"Delete mirror {name}?"
    if mirror.state == pb.MIRROR_STATE_HANDED_OVER:
        question = f"Another cluster has taken over. Delete {name}, so that both accept writes?"
    elif delete_topics and (topic_count := mirror.set_aside_topics + mirror.topics):
        question = f"Delete mirror {name} and {topic_count:,} read-only topics?"
    is_standby = mirror.config.source and not mirror.HasField("promotion")
    deletes_logins = is_standby and mirror.config.include_security
    if deletes_logins:
        question = f"The users and rights that it has copied are deleted too. {question}"
    if mirror.config.drain:  # Its queues can expire again.
        warn_of_losses(run(lambda client: client.mirrors.estimate_promotion(name)), "this deletion")
    confirm(yes, "deleting a mirror", question)

    async def work(client: Client) -> pb.Mirror | None:
        await client.mirrors.delete_mirror(name, delete_topics=delete_topics)
        deleting = pb.Mirror(name=name, state=pb.MIRROR_STATE_DELETING)
        try:
            return await _watch(client, deleting, (deleting.state,), wait_s) if wait else None
        except Unauthenticated, PermissionDenied:
            if not deletes_logins:
                raise
            failures.warn("your login or its rights were deleted with the mirror")
            return None

    remaining = run(work, changes=True)
    if remaining and remaining.state == pb.MIRROR_STATE_DELETING:
        text = "the deletion continues. Repeat this command to wait for it"
        raise failures.CommandFailed("TIMEOUT", text, exit_code=failures.OUTCOME_UNKNOWN)
    if wait and current_output().form == "table":
        print(f"Deleted mirror {name}.")


async def _watch(
    client: Client, mirror: pb.Mirror, pending_states: tuple[int, ...], wait_s: float
) -> pb.Mirror | None:
    """Prints progress while the state is pending. Returns the last status, or None if deleted."""
    last_line = ""
    with suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            while mirror.state in pending_states:
                line = progress_line(mirror)
                if line != last_line:
                    print(line, file=sys.stderr)
                    last_line = line
                await asyncio.sleep(_POLL_S)
                try:
                    mirror = await client.mirrors.get_mirror(mirror.name)
                except NotFound:
                    return None
                except (Unavailable, ConnectionLost, RequestTimeout) as error:
                    failures.warn(f"cannot get the status: {error.message}")
    return mirror
