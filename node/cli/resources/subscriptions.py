"""Implements `quorumq subscription`."""

from __future__ import annotations

import contextlib
import re
from functools import partial
from typing import Any, Literal

import click
from google.protobuf.field_mask_pb2 import FieldMask

from node.cli.activity.accounts import show_accounts
from node.cli.activity.blocking_records import show_blocking_records
from node.cli.activity.transactions import show_blocking
from node.cli.completion import complete_subscription, complete_topic
from node.cli.framework import failures, option
from node.cli.framework.configs import changes_given, config_option, reset_option, settings_given
from node.cli.framework.controls import controls_column, controls_field
from node.cli.framework.given_names import QUEUE_SUBSCRIPTION
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import (
    alteration_impact,
    alteration_options,
    confirm_alteration,
    confirm_removal,
    confirm_seeks,
    report_removal,
    show_dry_run,
)
from node.cli.framework.labels import subscription_label
from node.cli.framework.listings import contains_option, limit_option, limited
from node.cli.framework.numbers import Milliseconds
from node.cli.framework.output import as_dict, shown_time
from node.cli.framework.session import change, current_output, options, run, yes_option
from node.cli.messages.read import one_start_for_all, parse_start, partitions_option, start_option
from node.cli.nodes.disk_space import discard_waiting_dead_letters, warn_of_held_space
from node.cli.resources.control_targets import SUBSCRIPTIONS
from node.cli.resources.delivery_controls import add_control_commands
from node.cli.resources.effective_settings import describe_with_settings
from node.cli.resources.list_figures import BACKLOG_COLUMN, ListFigures, sort_option
from quorumq import Client, QuorumqError, Start, methods
from quorumq.offsets import start_position
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2
from quorumq.v1.queues_pb2 import ListOrder

_LIST_COLUMNS = (
    ("topic", "topic"),
    ("subscription", "name"),
    ("kind", "kind"),
    ("created", "created"),
    ("id", "subscription_id"),
    ("topic size", "stored_bytes"),
    BACKLOG_COLUMN,
)
# After a change, a table has these and the settings that were given. `describe` has all.
_MAIN_FIELDS = ("topic", "name", "kind", "lease_ms", "failed_attempts_max", "dead_letter_topic")
PARTITION_COLUMNS = (
    ("partition", "partition"),
    ("backlog", "backlog_records"),
    ("leased", "leased_records"),
    ("delayed", "delayed_records"),
    ("to dead letters", "dead_lettering_records"),
    ("oldest", "oldest_unsettled_ms"),
    ("settled below", "ack_floor"),
    ("trimmed", "retention_dropped_records"),
    ("expired", "ttl_dropped_records"),
    ("exhausted", "attempt_limit_dropped_records"),
    ("owner", "session_id"),
    ("error", "error"),
)

subscription_arguments = options(
    click.argument("topic", shell_complete=complete_topic),
    click.argument("subscription", shell_complete=complete_subscription),
)
# A command that takes no further argument accepts a queue's name alone.
queue_or_subscription_arguments = options(
    click.argument("topic", shell_complete=complete_topic),
    click.argument(
        "subscription", shell_complete=complete_subscription, default=QUEUE_SUBSCRIPTION
    ),
)
_with_settings = options(
    click.option(
        "--lease-ms",
        "--lease",
        type=Milliseconds(0),
        help="Lease duration, in milliseconds or with a unit (30s). 0 means until the session"
        " ends.",
    ),
    click.option(
        "--failed-attempts-max",
        metavar="COUNT",
        help="Failed attempts after which a record becomes a dead letter. 0 means unlimited."
        " Default: 20 with a dead-letter topic, otherwise 0. A stream needs that topic for it.",
    ),
    click.option(
        "--dead-letter-topic",
        shell_complete=complete_topic,
        help="Topic that receives dead letters. Default: a queue keeps them, and a stream retries.",
    ),
    click.option(
        "--filter",
        help='Deliver only records that match this expression, such as headers.type == "order".',
    ),
    click.option(
        "--selector",
        metavar="CONDITION",
        help="Deliver only records that match this SQL-92 condition, and discard the others.",
    ),
    config_option(pb.SubscriptionConfig),
)
only_partitions = partitions_option(help="Change only this partition. Can be repeated.")


@click.group("subscription", cls=CommandGroup)
def command() -> None:
    """Create, list, describe, alter, pause, seek, purge and delete subscriptions."""


add_control_commands(command, SUBSCRIPTIONS)


@command.command("create")
@subscription_arguments
@click.option(
    "--kind",
    type=click.Choice(["queue", "stream"]),
    required=True,
    help="queue: records are leased and settled individually. stream: records are consumed in"
    " order and positions are committed.",
)
@start_option(
    callback=lambda ctx, param, value: value and parse_start(ctx, param, value),
    show_default="latest, or earliest if skipped records would be deleted",
)
@option.flag(
    "--message-groups",
    default=None,
    help="Deliver all records of a key to the same consumer. Cannot be changed later.",
)
@_with_settings
def create(
    topic: str,
    subscription: str,
    kind: Literal["queue", "stream"],
    start: Start | None,
    more: tuple[str, ...],
    **given: Any,
) -> None:
    """Create a subscription. Succeeds if an identical subscription already exists."""
    wanted = settings_given(pb.SubscriptionConfig, more, {"kind": kind, **given})
    del wanted["kind"]  # the client has its own names for it

    async def work(client: Client) -> pb.SubscriptionInfo:
        created = await client.admin.create_subscription(
            topic, subscription, kind=kind, start=start, **wanted
        )
        await _check_dead_letter_topic(client, wanted)
        return created

    current_output().summary(_subscription_dict(change(work)), (*_MAIN_FIELDS, *wanted))


@command.command("list")
@click.argument("topic", shell_complete=complete_topic, default="")
@contains_option
@limit_option
@sort_option
def list_subscriptions(topic: str, contains: str, limit: int, order: ListOrder | None) -> None:
    """List the subscriptions of TOPIC, or of all topics."""
    figures = ListFigures()

    async def work(client: Client) -> list[pb.SubscriptionInfo]:
        found = await client.admin.list_subscriptions(
            topic, name_contains=contains, limit=limit + 1, order=order
        )
        await figures.load(client, (row.topic for row in found[:limit]))
        return found

    found = limited(run(work), limit)
    rows = [_subscription_dict(row) | figures.of(row.topic, row.name) for row in found]
    figures.show(rows, [*_LIST_COLUMNS, *controls_column(rows)], order)


@command.command("describe")
@queue_or_subscription_arguments
def describe(topic: str, subscription: str) -> None:
    """Show the settings of a subscription and its progress."""

    described, effective = describe_with_settings(
        lambda client: client.admin.describe_subscription(topic, subscription),
        topic=topic,
        subscription=subscription,
    )
    output = current_output()
    if output.form != "table":
        output.one(as_dict(described) | effective.fields())
        return
    output.one(_subscription_dict(described.subscription))
    effective.print_table()
    output.items([partition_dict(row) for row in described.partitions], PARTITION_COLUMNS)
    show_accounts(output, {subscription: described.account})
    show_blocking(output, described.partitions)
    show_blocking_records(output, described)


@command.command("alter")
@queue_or_subscription_arguments
@_with_settings
@reset_option
@alteration_options
def alter(
    topic: str,
    subscription: str,
    more: tuple[str, ...],
    reset: tuple[str, ...],
    dry_run: bool,
    yes: bool,
    **given: Any,
) -> None:
    """Change settings of a subscription.

    If that would delete or skip records, it asks first, and a script needs --yes.
    """
    wanted = changes_given(pb.SubscriptionConfig, more, given, reset)
    request = pb.AlterSubscriptionRequest(
        topic=topic,
        name=subscription,
        config=pb.SubscriptionConfig(**wanted),
        update_mask=FieldMask(paths=[*wanted, *reset]),
    )
    estimate = partial(alteration_impact, subscription=request)
    if dry_run:
        show_dry_run(estimate)
        return
    request.MergeFrom(pb.AlterSubscriptionRequest(**confirm_alteration(yes, estimate)))

    async def work(client: Client) -> pb.SubscriptionInfo:
        altered = await client.admin._call(methods.ALTER_SUBSCRIPTION, request)
        await _check_dead_letter_topic(client, wanted)
        return altered.subscription

    current_output().summary(_subscription_dict(change(work)), (*_MAIN_FIELDS, *wanted, *reset))


class SeekCommand(click.Command):
    """Accepts a relative time such as -1h, which click would parse as the options -1 and -h."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rewritten = [f"now{arg}" if re.match(r"-[0-9.]+ ?[A-Za-z]", arg) else arg for arg in args]
        return super().parse_args(ctx, rewritten[:end] + args[end:])


def seek_request(
    topic: str, subscription: str, start: Start, partitions: tuple[int, ...]
) -> pb.SeekRequest:
    request = pb.SeekRequest(topic=topic, subscription=subscription)
    for partition in dict.fromkeys(partitions):
        request.partitions.add(partition=partition, start=start_position(start))
    if not partitions:
        request.start.CopyFrom(start_position(start))
    return request


async def positions_after(client: Client, seek: pb.SeekRequest) -> dict[int, int]:
    """Makes a seek, and returns the new offsets by partition."""
    response = await client.admin._call(methods.SEEK, seek)
    return {moved.partition: moved.position for moved in response.positions}


@command.command("seek", cls=SeekCommand)
@subscription_arguments
@click.argument("start", callback=parse_start)
@only_partitions
@yes_option
def seek(
    topic: str, subscription: str, start: Start, partitions: tuple[int, ...], yes: bool
) -> None:
    """Move a subscription to a new position.

    START is earliest, latest, an offset, an ISO 8601 time, or a relative time such as -1h. Records
    from that position on are delivered again, and earlier ones are skipped. Consumers lose their
    sessions and leases. If it would skip records, it asks first, and a script needs --yes.
    """
    request = seek_request(topic, subscription, start, partitions)
    with one_start_for_all(partitions):
        confirm_seeks(yes, [request])
        moved = change(lambda client: positions_after(client, request))
    rows = [{"partition": partition, "position": moved[partition]} for partition in sorted(moved)]
    columns = (("partition", "partition"), ("position", "position"))
    current_output().items(rows, columns)


@command.command("purge")
@queue_or_subscription_arguments
@only_partitions
@option.flag("--keep-sessions", help="Keep the consumers of a queue connected.")
@option.flag("--dead-letters", help="Discard only the dead letters that wait for a destination.")
@yes_option
def purge(topic: str, subscription: str, yes: bool, dead_letters: bool, **given: Any) -> None:
    """Mark all stored records as settled.

    The records remain in the topic for other subscriptions and readers. Consumers lose their
    leases and, unless --keep-sessions is given, their sessions.
    """
    label = subscription_label(topic, subscription)
    if dead_letters:
        if given["partitions"]:
            raise click.UsageError("--dead-letters applies to all partitions")
        count = discard_waiting_dead_letters(topic, subscription, label, yes=yes)
        current_output().one({"purged_records": count})
        return
    request = pb.PurgeRequest(topic=topic, subscription=subscription, **given)
    question = f"Skip all that {label} has not settled?"
    request.consent = confirm_removal(yes, "purging a subscription", question, purge=request)

    async def find_topic() -> str:
        return topic

    async def work(client: Client) -> int:
        response = await client.admin._call(methods.PURGE, request)
        await warn_of_held_space(client, response.warnings, find_topic)
        return response.purged_records

    current_output().one({"purged_records": change(work)})


@command.command("delete")
@subscription_arguments
@yes_option
def delete(topic: str, subscription: str, yes: bool) -> None:
    """Delete a subscription. Its records remain in the topic."""
    request = pb.DeleteSubscriptionRequest(topic=topic, name=subscription)
    question = f"Delete subscription {subscription} of {topic}?"
    doing = "deleting a subscription"
    request.consent = confirm_removal(yes, doing, question, delete_subscription=request)
    if yes:
        report_removal(delete_subscription=request)

    change(lambda client: client.admin._call(methods.DELETE_SUBSCRIPTION, request))


async def _check_dead_letter_topic(client: Client, wanted: dict[str, Any]) -> None:
    """Warns of a possible typo. The nodes accept any name, because the topic may follow later."""
    name = wanted.get("dead_letter_topic")
    if not name:
        return
    with contextlib.suppress(QuorumqError):  # The command itself has succeeded.
        (told,) = (await client.admin.metadata(name)).topics
        if told.error.reason == errors_pb2.REASON_TOPIC_NOT_FOUND:
            failures.warn(
                f"there is no topic {name} yet: records that are given up wait until it is created"
            )


def partition_dict(partition: pb.SubscriptionPartition) -> dict[str, Any]:
    if partition.HasField("error"):
        return {"partition": partition.partition, "error": partition.error.message}
    if partition.has_no_offset:
        unknown = dict.fromkeys(("ack_floor", "backlog_records", "oldest_unsettled_ms"))
        return as_dict(partition) | unknown
    return as_dict(partition)


def _subscription_dict(row: pb.SubscriptionInfo) -> dict[str, Any]:
    return {
        "topic": row.topic,
        "name": row.name,
        "subscription_id": row.subscription_id,
        **as_dict(row.config),
        **controls_field(row.controls),
        "created_at_ms": row.created_at_ms,
        "created": shown_time(row.created_at_ms),
    }
