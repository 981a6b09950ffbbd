"""Implements `quorumq acl`."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import Any

import click

from node.cli.completion import complete_subscription, complete_topic, complete_user
from node.cli.framework import failures, option
from node.cli.framework.given_names import given_pattern
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import given_namespace
from node.cli.framework.output import Output, as_dict
from node.cli.framework.session import change, current_output, options, run, yes_option
from node.cli.security.lockout import confirm_lockout, granting_principals
from quorumq.security import ACTIONS, AclAction
from quorumq.v1 import security_pb2 as pb

_COLUMNS = (
    ("principal", "principal"),
    ("action", "action"),
    ("resource", "resource"),
    ("subscription", "subscription"),
)


def _plain_namespace(
    ctx: click.Context, parameter: click.Parameter, text: str | None
) -> str | None:
    if "*" in (text or ""):
        raise click.UsageError("--namespace takes a plain name; give patterns with --topic")
    return text and given_namespace(ctx, parameter, text)


_entry_parameters = options(
    click.argument("principal", shell_complete=complete_user),
    click.argument(
        "actions", nargs=-1, required=True, type=click.Choice(list(ACTIONS)), metavar="ACTION..."
    ),
    click.option(
        "--topic",
        metavar="PATTERN",
        shell_complete=complete_topic,
        help="A topic, a prefix such as 'shop/orders.*', or '*/*' for all topics.",
    ),
    click.option("--namespace", callback=_plain_namespace, help="All topics of this namespace."),
    click.option(
        "--subscription",
        shell_complete=complete_subscription,
        help="Only this subscription of the topics.",
    ),
    click.option(
        "--consumer-group",
        metavar="PATTERN",
        help="A Kafka consumer group, or a prefix such as 'billing-*'.",
    ),
    click.option(
        "--transactional-id",
        metavar="PATTERN",
        help="A transactional id, or a prefix such as 'billing-*'.",
    ),
    click.option(
        "--mqtt-topic",
        metavar="FILTER",
        help="MQTT topics of --namespace or of default, such as 'devices/${client_id}/#'.",
    ),
    click.option(
        "--redis-channel",
        metavar="PATTERN",
        help="A Redis channel of --namespace or of default, or a prefix such as 'chat:${user}:*'.",
    ),
    option.flag("--cluster", help="Nodes, users and quotas as well as all topics."),
)


@click.group("acl", cls=CommandGroup)
def command() -> None:
    """Grant, deny, revoke and list access rights.

    A principal is a user, oidc:SUBJECT, ldap:NAME, http:NAME, group:NAME, or '*' for every
    authenticated caller. The groups of providers are group:ldap:NAME and group:http:TAG. Whatever
    is not granted is denied.
    """


@command.command("grant")
@_entry_parameters
def grant(principal: str, actions: tuple[AclAction, ...], **given: Any) -> None:
    """Allow a principal some actions on a resource.

    The main actions are produce, consume, describe and admin. produce and consume include describe,
    and admin includes all other actions. read, create, delete, alter, alter_configs,
    describe_configs, idempotent_write and cluster_action are Kafka's narrower operations.
    """
    _add_entries(principal, actions, given, deny=False)


@command.command("deny")
@_entry_parameters
@yes_option
def deny(principal: str, actions: tuple[AclAction, ...], yes: bool, **given: Any) -> None:
    """Deny a principal some actions on a resource, whatever it has been granted.

    Denying admin denies every action. An entry on the cluster overrides only grants on the cluster,
    so use --topic '*/*' for all topics. Streams that are denied end. root is never denied anything.
    """
    if given["cluster"] and "admin" in actions:
        confirm_lockout(yes, lambda caller: principal in (caller.principal, "*", *caller.groups))
    _add_entries(principal, actions, given, deny=True)


def _add_entries(
    principal: str, actions: tuple[AclAction, ...], given: dict[str, Any], *, deny: bool
) -> None:
    on = _resource(**given)
    _warn_of_mistakes(given["topic"], given["mqtt_topic"])
    added = change(lambda client: client.security.grant(principal, actions, deny=deny, **on))
    current_output().one({"added": added})


@command.command("revoke")
@_entry_parameters
@option.flag("--deny", help="Remove the entries that `deny` added instead.")
@yes_option
def revoke(
    principal: str, actions: tuple[AclAction, ...], deny: bool, yes: bool, **given: Any
) -> None:
    """Remove the entries that `grant` added with the same arguments.

    Streams that depended on them end. Broader entries, such as one for the namespace, still apply.
    """
    on = _resource(**given)
    if given["cluster"] and "admin" in actions and not deny:
        confirm_lockout(yes, lambda caller: granting_principals(caller) == {principal})
    removed = change(lambda client: client.security.revoke(principal, actions, deny=deny, **on))
    if removed < len(set(actions)):
        advice = "" if deny else ". Deny entries are removed only with --deny"
        failures.warn(
            f"{len(set(actions)) - removed} of the entries did not exist; see"
            f" `quorumq acl list {shlex.quote(principal)}` for the rights that remain{advice}"
        )
    current_output().one({"removed": removed})


@command.command("list")
@click.argument("principal", default="", shell_complete=complete_user)
def list_entries(principal: str) -> None:
    """List the entries of one principal, or of all."""
    entries = run(lambda client: client.security.list_acls(principal))
    show_entries(current_output(), entries)


def show_entries(output: Output, entries: Iterable[pb.AclEntry]) -> None:
    rows = [as_dict(entry) for entry in entries]
    if output.form == "table":
        for row in rows:
            action = row["action"].lower()
            row["action"] = f"deny {action}" if row["deny"] else action
            row["resource"] = "cluster" if row["cluster"] else given_pattern(row["topic"])
    output.items(rows, _COLUMNS)


def _warn_of_mistakes(topic: str | None, mqtt_topic: str | None) -> None:
    """Warns of valid patterns that are unlikely to cover the MQTT topics that were meant."""
    if topic and {"+", "#"} & set(topic.split("/")):
        failures.warn("+ and # are not wildcards in --topic; give MQTT filters with --mqtt-topic")
    if mqtt_topic and {"%c", "%u"} & set(mqtt_topic.split("/")):
        failures.warn("%c and %u match only themselves; the variables are ${client_id} and ${user}")
    if mqtt_topic and ("//" in mqtt_topic or mqtt_topic.endswith("/")):
        failures.warn(
            f"{mqtt_topic!r} has an empty level; a variable needs single quotes in a shell"
        )


def _resource(
    topic: str | None,
    namespace: str | None,
    subscription: str | None,
    consumer_group: str | None,
    transactional_id: str | None,
    mqtt_topic: str | None,
    redis_channel: str | None,
    cluster: bool,
) -> dict[str, Any]:
    """Validates the resource options, and returns them as arguments of `grant` and `revoke`.

    The API takes other kinds of resources as topic patterns of the form `KIND:NAME`.
    """
    for kind, name in (("mqtt-topic", mqtt_topic), ("redis-channel", redis_channel)):
        if name is not None:
            has_other = cluster or topic is not None or subscription is not None
            if not name or namespace == "" or has_other:
                text = f"--{kind} takes a pattern, and excludes other resources than --namespace"
                raise click.UsageError(text)
            topic = f"{kind}:{namespace or 'default'}/{name}"
            namespace = None
    for kind, name in (("consumer-group", consumer_group), ("transactional-id", transactional_id)):
        if name is not None:
            if not name or cluster or {topic, namespace, subscription} != {None}:
                raise click.UsageError(f"--{kind} takes a name, and excludes other resources")
            topic = f"{kind}:{name}"
    # An unset shell variable must not widen a grant.
    if "" in (topic, namespace, subscription):
        raise click.UsageError("--topic, --namespace and --subscription must not be empty")
    if [topic is not None, namespace is not None, cluster].count(True) != 1:
        raise click.UsageError(
            "give exactly one of --topic, --namespace, --cluster, --consumer-group,"
            " --transactional-id, --mqtt-topic and --redis-channel"
        )
    if cluster and subscription:
        raise click.UsageError("--subscription needs --topic or --namespace")
    pattern = f"{namespace}/*" if namespace else topic or ""
    return {"topic": pattern, "subscription": subscription or "", "cluster": cluster}
