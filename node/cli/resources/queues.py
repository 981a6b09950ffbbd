"""Implements `quorumq queue`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import click

from node.cli.activity.accounts import show_accounts
from node.cli.activity.connections import show_consumers_of
from node.cli.activity.events import show_events_of
from node.cli.completion import complete_exchange, complete_queue
from node.cli.framework import failures, option
from node.cli.framework.configs import settings_given
from node.cli.framework.controls import controls_column, controls_field
from node.cli.framework.given_names import resolve_queue
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import (
    alteration_options,
    confirm_alteration,
    confirm_removal,
    preparing_question,
    show_dry_run,
    warn_of_deletion,
)
from node.cli.framework.listings import contains_option, limit_option, limited
from node.cli.framework.namespaces import listed_namespace_option, namespace_option
from node.cli.framework.numbers import ByteSize, Milliseconds, lifetime_option
from node.cli.framework.output import as_dict
from node.cli.framework.session import change, current_output, options, run, yes_option
from node.cli.nodes.disk_space import discard_waiting_dead_letters, warn_of_held_space
from node.cli.resources.control_targets import QUEUES
from node.cli.resources.delivery_controls import add_control_commands
from node.cli.resources.effective_settings import EffectiveSettings, describe_with_settings
from node.cli.resources.list_figures import SIZE_COLUMN, ListFigures, sort_option
from node.cli.resources.topics import (
    RESTRICTION_COLUMNS,
    placement_option,
    set_protection,
    warn_if_placed_otherwise,
)
from node.definitions.plan.contents import impact_of_call
from node.store.metadata.topics.name_search import qualified_name
from node.v1.provisioning_pb2 import PlannedCall
from quorumq import Client, methods
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.queues_pb2 import ListOrder

_force_option = option.flag("--force", help="Also if the queue is exclusive to a connection.")
_COLUMNS = (
    ("namespace", "namespace"),
    ("queue", "name"),
    ("ready", "ready_messages"),
    ("leased", "unacknowledged_messages"),
    ("delayed", "delayed_messages"),
    ("refused", "refused_messages"),
    ("consumers", "consumers"),
    SIZE_COLUMN,
    ("settings", "settings"),
)
_POLICY_COLUMNS = (("policy", "policy_name"), ("operator policy", "operator_policy_name"))
_TRANSACTION_COLUMNS = (
    ("held back", "withheld_messages"),
    ("by transaction", "blocking_transaction_id"),
)
_DEAD_LETTER_COLUMNS = (("waiting dead letters", "waiting_dead_letters"),)
_UNLISTED_SETTINGS = (
    "shows_delivery_count",
    "arguments_json",
    "arguments_added_later",
    "default_delivery_limit",
    "high_priority_from",
)
_PLACEMENT_OPTIONS = ("namespace", "partitions", "replication_factor", "placement")
_INT64_MAX = (1 << 63) - 1
_UINT32 = click.IntRange(0, (1 << 32) - 1)

# A policy has these too.
limit_options = options(
    lifetime_option(
        "--message-ttl",
        "message_ttl_ms",
        type=Milliseconds(0, _INT64_MAX),
        help="Expire messages that have been in the queue this long, such as 30s.",
    ),
    lifetime_option(
        "--idle-expiry",
        "idle_expiry_ms",
        type=Milliseconds(1, _INT64_MAX),
        help="Delete the queue when it has not been used for this long.",
    ),
    click.option(
        "--length-max", type=click.IntRange(0, _INT64_MAX), help="Maximum number of ready messages."
    ),
    click.option(
        "--length-bytes-max",
        type=ByteSize(0, _INT64_MAX),
        help="Maximum size of the bodies of the ready messages, such as 1GB.",
    ),
    click.option(
        "--overflow",
        type=click.Choice(["drop-head", "reject-publish", "reject-publish-dlx"]),
        help="What happens at a maximum. Default: drop-head.",
    ),
    click.option(
        "--dead-letter-exchange",
        shell_complete=complete_exchange,
        help="Exchange for rejected, expired and dropped messages; '' is the default exchange."
        " Default: the queue keeps those that it gives up on, and discards those that expire,"
        " overflow, or are rejected by an AMQP client.",
    ),
    click.option(
        "--dead-letter-routing-key", help="Routing key of dead letters. Default: their own."
    ),
    click.option(
        "--dead-letter-strategy",
        type=click.Choice(["at-most-once", "at-least-once"]),
        help="By default, the queue keeps dead letters that have nowhere to go. at-most-once drops"
        " them. With at-least-once and --overflow reject-publish, they count toward its limits.",
    ),
    click.option(
        "--delivery-limit",
        type=_UINT32,
        help="Dead-letter a message that returns to the queue more often than this.",
    ),
    click.option(
        "--ack-timeout",
        "ack_timeout_ms",
        type=Milliseconds(1, _INT64_MAX),
        help="Take a message back from a consumer that has held it this long, such as 30m.",
    ),
)
_with_settings = options(
    click.option(
        "--durable/--transient",
        default=True,
        help="What AMQP clients must declare. Both kinds survive a restart. Default: durable.",
    ),
    option.flag("--auto-delete", help="Delete the queue when its last consumer has gone."),
    click.option(
        "--stream",
        is_flag=True,
        default=None,
        help="Keep messages after delivery, so that each consumer can read from any offset."
        " Only --retention and --length-bytes-max limit a stream.",
    ),
    lifetime_option(
        "--retention",
        "retention_ms",
        type=Milliseconds(1_000, _INT64_MAX),
        help="Delete the messages of a stream after this time, such as 7d.",
    ),
    limit_options,
    click.option(
        "--priority-max",
        type=click.IntRange(0, 255),
        help="Deliver strictly by priority, up to this one. Default: ignore priorities.",
    ),
    option.flag("--single-active-consumer", help="Deliver only to the oldest consumer."),
    option.flag("--message-groups", help="Deliver all messages of a key to the same consumer."),
    click.option(
        "--selector",
        metavar="CONDITION",
        help="Keep only messages that match this SQL-92 condition, and discard the others.",
    ),
    option.flag(
        "--shows-delivery-count",
        help="Send x-delivery-count to AMQP consumers even without --delivery-limit.",
    ),
)


@click.group("queue", cls=CommandGroup)
def command() -> None:
    """Create, list, describe, pause, purge and delete queues.

    A queue is a topic with one queue subscription, under the name that AMQP and SQS clients use.
    """


add_control_commands(command, QUEUES)


@command.command("create")
@click.argument("name")
@namespace_option
@_with_settings
@click.option(
    "--partitions",
    type=_UINT32,
    help="Number of partitions. Order, priorities and limits apply to each. Default: 1.",
)
@click.option(
    "--replication-factor", type=_UINT32, help="Number of replicas per partition of a new queue."
)
@placement_option
@option.repeated(
    "--policy",
    metavar="NAME=VALUE",
    help="A setting that applies although declarations do not name it, such as length_max=1000."
    " Can be repeated. Together they replace the queue's own policy, which yields to those of"
    " `quorumq policy`.",
)
@option.flag("--no-policy", help="Remove the queue's own policy.")
@alteration_options
def create(
    name: str, policy: tuple[str, ...], no_policy: bool, dry_run: bool, yes: bool, **given: Any
) -> None:
    """Create a queue. Succeeds if a queue with the same settings already exists.

    If a new own policy would delete messages, it asks first, and a script needs --yes.
    """
    if policy and no_policy:
        raise click.UsageError("--policy cannot be used with --no-policy")
    placement = {key: given.pop(key) for key in _PLACEMENT_OPTIONS}
    config = pb.QueueConfig(**settings_given(pb.QueueConfig, (), given))
    overrides = None
    if policy or no_policy:
        overrides = pb.QueueConfig(**settings_given(pb.QueueConfig, policy, {}, option="--policy"))

    request = pb.DeclareQueueRequest(
        name=name,
        namespace=placement["namespace"],
        config=config,
        policy=overrides,
        partitions=placement["partitions"],
        replication_factor=placement["replication_factor"],
        shared=None if placement["placement"] is None else placement["placement"] == "shared",
    )
    estimate = partial(impact_of_call, call=PlannedCall(declare_queue=request))
    if dry_run:
        show_dry_run(partial(estimate, fails_if_refused=True))
        return
    if overrides is not None:  # Nothing else can change in a queue that exists.
        request.MergeFrom(pb.DeclareQueueRequest(**confirm_alteration(yes, estimate)))

    declared = change(lambda client: client.routing._call(methods.DECLARE_QUEUE, request))
    _show_declared(declared.queue)
    warn_if_placed_otherwise(placement["placement"], declared.queue.shared)
    if config.dead_letter_strategy:
        settings = run(
            lambda client: client.policies.get_effective_settings(
                queue=name, namespace=placement["namespace"]
            )
        )
        for warning in settings.warnings:
            failures.warn(warning)


@command.command("list")
@listed_namespace_option
@option.text("--prefix", help="List only names with this prefix.")
@contains_option
@limit_option
@sort_option
def list_queues(contains: str, limit: int, order: ListOrder | None, **scope: Any) -> None:
    """List queues with their sizes and their numbers of messages and consumers.

    A queue's backlog consists of its ready and its delayed messages. A leased message has been
    delivered and is not acknowledged yet.
    """
    figures = ListFigures()

    async def work(client: Client) -> list[pb.QueueInfo]:
        found = await client.routing.list_queues(
            with_counts=True, name_contains=contains, limit=limit + 1, order=order, **scope
        )
        await figures.load(client, (queue.topic for queue in found[:limit]))
        return found

    found = limited(run(work), limit)
    output = current_output()
    rows = [{**as_dict(queue), **figures.of(queue.topic, queue.subscription)} for queue in found]
    if output.form == "table":
        for row, queue in zip(rows, found, strict=True):
            row.update(controls_field(queue.controls))
            row["settings"] = _listed_settings(row) or None
            row["waiting_dead_letters"] = row.get("account", {}).get("waiting_dead_letters")
    columns = [*_COLUMNS, *controls_column(rows)]
    for heading, key in _DEAD_LETTER_COLUMNS + _POLICY_COLUMNS + RESTRICTION_COLUMNS:
        if any(row.get(key) for row in rows):
            columns.append((heading, key))
    if any(queue.withheld_messages for queue in found):
        columns += _TRANSACTION_COLUMNS
    figures.show(rows, columns, order)


def _listed_settings(row: dict[str, Any]) -> dict[str, Any]:
    """Returns the settings column of a queue, whose own policy overrides its declaration."""
    settings = _without_defaults(row.get("config") or {}) | _without_defaults(row.get("policy", {}))
    for name in _UNLISTED_SETTINGS:
        settings.pop(name, None)
    if "exclusive_node_id" in row:
        settings["exclusive_node_id"] = row["exclusive_node_id"]
    return settings


@command.command("describe")
@click.argument("name", shell_complete=complete_queue)
@namespace_option
def describe(name: str, namespace: str) -> None:
    """Show a queue's settings, its counts, its consumers, and where its messages went.

    Without --namespace, NAME may be NAMESPACE/NAME unless the default namespace has such a queue.
    """
    namespace, name = resolve_queue(name, namespace)
    queue, effective = describe_with_settings(
        lambda client: client.routing.get_queue(name, namespace=namespace),
        queue=name,
        namespace=namespace,
    )
    _show(queue, effective)
    show_accounts(current_output(), {name: queue.account})
    show_consumers_of(namespace=namespace, queue=name)
    show_events_of(namespace=namespace, queue=name)


@command.command("protect")
@click.argument("name", shell_complete=complete_queue)
@namespace_option
def protect(name: str, namespace: str) -> None:
    """Refuse deletions, purges, forward seeks and settings that would delete messages.

    This protects the topic that stores the queue, with any other subscriptions that it has.
    """
    set_protection(_topic_of(name, namespace), is_protected=True)


@command.command("unprotect")
@click.argument("name", shell_complete=complete_queue)
@namespace_option
@yes_option
def unprotect(name: str, namespace: str, yes: bool) -> None:
    """Lift the protection of a queue's topic. It asks first if the queue would then expire."""
    set_protection(_topic_of(name, namespace), is_protected=False, yes=yes)


def _topic_of(name: str, namespace: str) -> str:
    namespace, name = resolve_queue(name, namespace, is_removal=True)
    queue = run(lambda client: client.routing.get_queue(name, namespace=namespace))
    if queue.HasField("exclusive_node_id"):
        raise click.UsageError(
            "an exclusive queue ends with its connection, and is never protected"
        )
    return queue.topic


@command.command("purge")
@click.argument("name", shell_complete=complete_queue)
@namespace_option
@_force_option
@option.flag("--dead-letters", help="Discard only the dead letters that wait for a destination.")
@yes_option
def purge(name: str, yes: bool, dead_letters: bool, **given: Any) -> None:
    """Discard the ready and the delayed messages of a queue. Leased ones stay.

    Without --namespace, NAME may be NAMESPACE/NAME if only one queue fits it.
    """
    given["namespace"], name = resolve_queue(name, given["namespace"], is_removal=True)
    if dead_letters:
        purged = _discard_dead_letters(name, given["namespace"], yes=yes)
        current_output().one({"purged_messages": purged})
        return
    request = pb.PurgeQueueRequest(name=name, **given)
    question = f"Discard the messages of queue {qualified_name(request.namespace, name)}?"
    request.consent = confirm_removal(yes, "purging a queue", question, purge_queue=request)

    async def work(client: Client) -> int:
        async def find_topic() -> str:
            return (await client.routing.get_queue(name, namespace=given["namespace"])).topic

        response = await client.routing._call(methods.PURGE_QUEUE, request)
        await warn_of_held_space(client, response.warnings, find_topic)
        return response.purged_messages

    with _suggesting_force():
        purged = change(work)
    current_output().one({"purged_messages": purged})


def _discard_dead_letters(name: str, namespace: str, *, yes: bool) -> int:
    with preparing_question(yes, "purging a queue"):
        queue = run(lambda client: client.routing.get_queue(name, namespace=namespace))
    if not queue.subscription:
        raise click.UsageError("--dead-letters does not apply to exclusive queues or streams")
    return discard_waiting_dead_letters(queue.topic, queue.subscription, f"queue {name}", yes=yes)


@command.command("delete")
@click.argument("name", shell_complete=complete_queue)
@namespace_option
@option.flag("--if-unused", help="Fail if the queue has a consumer.")
@option.flag("--if-empty", help="Fail if the queue has any message or dead letter.")
@_force_option
@yes_option
def delete(name: str, yes: bool, **given: Any) -> None:
    """Delete a queue with its messages and bindings.

    Without --namespace, NAME may be NAMESPACE/NAME if only one queue fits it.
    """
    given["namespace"], name = resolve_queue(name, given["namespace"], is_removal=True)
    request = pb.DeleteQueueRequest(name=name, **given)
    warn_of_deletion(yes, PlannedCall(delete_queue=request))
    question = f"Delete queue {qualified_name(request.namespace, name)} and all its messages?"
    request.consent = confirm_removal(yes, "deleting a queue", question, delete_queue=request)

    with _suggesting_force():
        deleted = change(lambda client: client.routing._call(methods.DELETE_QUEUE, request))
    if not deleted.existed:
        text = f"there is no queue {name} in {given['namespace']}"
        raise failures.CommandFailed("SUBSCRIPTION_NOT_FOUND", text)
    current_output().one({"deleted_messages": deleted.deleted_messages})


@contextmanager
def _suggesting_force() -> Iterator[None]:
    try:
        yield
    except failures.CommandFailed as failure:
        is_locked = failure.message.startswith("cannot obtain exclusive access")
        if failure.reason != "OPERATION_CONFLICT" or not is_locked:
            raise
        text = f"{failure.message}: it belongs to a connection. Use --force to proceed anyway"
        raise failures.CommandFailed(failure.reason, text) from failure


def _show_declared(queue: pb.QueueInfo) -> None:
    """A table has the settings, without the counts and the topic that `describe` adds."""
    output = current_output()
    shown = as_dict(queue)
    if output.form != "table":
        output.one(shown)
        return
    placement = "SHARED" if queue.shared else "DEDICATED"
    policies = {key: shown[key] for _, key in _POLICY_COLUMNS if shown[key]}
    if own_policy := _without_defaults(shown.get("policy", {})):
        policies["policy"] = own_policy
    identity = {"name": queue.name, "namespace": queue.namespace, "placement": placement}
    output.one(identity | _without_defaults(as_dict(queue.config)) | policies)


def _show(queue: pb.QueueInfo, effective: EffectiveSettings) -> None:
    output = current_output()
    shown = as_dict(queue)
    if output.form == "table":
        shown.pop("account", None)
        shown |= controls_field(queue.controls)
        shown |= _without_defaults(shown.pop("config", None) or {})
        for name in ("member_queues", "policy_name", "operator_policy_name"):
            if not shown[name]:
                del shown[name]
        if own_policy := _without_defaults(shown.pop("policy", {})):
            shown["policy"] = own_policy
        for name, meter in shown.pop("activity", {}).items():
            shown[name] = f"{meter['total']:,} ({meter['per_second']:,.1f}/s)"
    output.one(shown | effective.fields())
    effective.print_table()


def _without_defaults(config: dict[str, Any]) -> dict[str, Any]:
    """Leaves out the defaults, and shows that an empty name is set."""
    return {
        name: "''" if value == "" else value
        for name, value in config.items()
        if value is not False
        and (name, value) not in (("overflow", "UNSPECIFIED"), ("selector", ""))
    }
