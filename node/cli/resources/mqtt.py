"""Implements `quorumq mqtt`."""

from __future__ import annotations

import codecs
from contextlib import suppress
from typing import Any

import click

from node.cli.completion import complete_exchange, complete_topic
from node.cli.framework import failures, numbers, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import (
    Permit,
    confirm_alteration,
    confirm_removal,
)
from node.cli.framework.listings import limit_option, limited
from node.cli.framework.namespaces import listed_namespace_option, namespace_option
from node.cli.framework.output import as_dict
from node.cli.framework.session import change, current_output, options, run, yes_option
from node.definitions.plan.contents import removal_impact
from quorumq import Client, methods
from quorumq.mqtt import MQTT_DIRECTIONS
from quorumq.v1 import mqtt_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact

_PREVIEW_BYTES = 60
_SESSION_COLUMNS = (
    ("client id", "client_id"),
    ("state", "state"),
    ("user", "user"),
    ("backlog", "ready_messages"),
    ("leased", "unacknowledged_messages"),
    ("dropped", "dropped_messages"),
    ("expired", "expired_messages"),
    ("expires", "expires_at_ms"),
    ("subscriptions", "filters"),
)
_SUBSCRIPTION_COLUMNS = (
    ("filter", "topic_filter"),
    ("qos", "qos"),
    ("no local", "no_local"),
    ("retain as published", "retain_as_published"),
    ("identifier", "subscription_identifier"),
)
_RETAINED_COLUMNS = (
    ("topic", "topic"),
    ("qos", "qos"),
    ("client id", "client_id"),
    ("size", "payload_bytes"),
    ("expires", "expires_at_ms"),
    ("payload", "payload"),
)
_MAPPING_COLUMNS = (
    ("namespace", "namespace"),
    ("filter", "topic_filter"),
    ("target", "target"),
    ("direction", "direction"),
    ("qos out", "qos"),
    ("swap dots", "swap_dots"),
    ("kafka hash", "kafka_key_hash"),
)

_filter_argument = click.argument("topic_filter", metavar="FILTER")
_target = options(
    click.option("--topic", shell_complete=complete_topic, help="The topic to map to."),
    click.option("--exchange", shell_complete=complete_exchange, help="The exchange to map to."),
    namespace_option,
)
_if_exists_option = option.flag("--if-exists", help="Succeed if there is none.")


@click.group("mqtt", cls=CommandGroup)
def command() -> None:
    """Manage MQTT sessions, retained messages and mappings."""


@command.command("sessions")
@namespace_option
@option.text("--prefix", help="List only client ids with this prefix.")
# Unlike a listing of names, this one loads each session.
@numbers.limit_option(
    "--limit", default=1_000, help="List at most this many, and warn if there are more."
)
def list_sessions(limit: int, **given: Any) -> None:
    """List the persistent sessions, with their backlogs and subscriptions."""
    found = run(lambda client: client.mqtt.list_sessions(limit=limit + 1, **given))
    current_output().messages(limited(found, limit), _SESSION_COLUMNS, _session_row)


@command.command("session")
@click.argument("client_id")
@namespace_option
def describe_session(client_id: str, namespace: str) -> None:
    """Show one persistent session with all its subscriptions."""
    output = current_output()
    session = run(lambda client: client.mqtt.describe_session(client_id, namespace=namespace))
    if output.form != "table":
        output.one(as_dict(session))
        return
    row = _session_row(session)
    labels = {"ready_messages": "backlog_messages"}
    names = [name for name in row if name not in ("subscriptions", "filters")]
    output.one({labels.get(name, name): row[name] for name in names})
    output.items(row["subscriptions"], _SUBSCRIPTION_COLUMNS)


@command.command("delete-session")
@click.argument("client_id")
@namespace_option
@yes_option
@_if_exists_option
def delete_session(client_id: str, namespace: str, yes: bool, if_exists: bool) -> None:
    """Delete a session with its backlog and subscriptions, and disconnect its client."""
    request = pb.DeleteMqttSessionRequest(client_id=client_id, namespace=namespace)
    question = f"Delete the session of {client_id!r} and its backlog?"
    try:
        doing = "deleting a session"
        request.consent = confirm_removal(yes, doing, question, delete_mqtt_session=request)
        response = change(lambda client: client.mqtt._call(methods.DELETE_MQTT_SESSION, request))
        existed = response.existed
    except failures.CommandFailed as failure:
        if failure.exit_code != failures.NOT_FOUND:
            raise
        existed = False
    if not existed and not if_exists:
        text = f"there is no persistent session of {client_id!r}"
        raise failures.CommandFailed("SUBSCRIPTION_NOT_FOUND", text)
    current_output().one({"client_id": client_id, "existed": existed})


@command.command("retained")
@click.argument("topic_filter", metavar="[FILTER]", default="")
@namespace_option
@limit_option
def list_retained(topic_filter: str, namespace: str, limit: int) -> None:
    """List the retained messages. A table shows only the beginning of each payload."""
    output = current_output()
    cut = _PREVIEW_BYTES if output.form == "table" else None
    found = run(
        lambda client: client.mqtt.list_retained(
            topic_filter, namespace=namespace, payload_bytes_max=cut, limit=limit + 1
        )
    )
    output.items([_shown_retained(one) for one in limited(found, limit)], _RETAINED_COLUMNS)


@command.command("delete-retained")
@_filter_argument
@namespace_option
@yes_option
def delete_retained(topic_filter: str, namespace: str, yes: bool) -> None:
    """Delete the retained message of a topic, or all that a filter matches."""
    question = f"Delete the retained messages that match {topic_filter!r}?"
    request = pb.DeleteRetainedMessagesRequest(namespace=namespace, topic_filter=topic_filter)
    doing = "deleting retained messages"
    consent = confirm_removal(yes, doing, question, delete_retained_messages=request)
    count = change(
        lambda client: client.mqtt.delete_retained(
            topic_filter, namespace=namespace, consent=consent
        )
    )
    current_output().one({"topic_filter": topic_filter, "deleted_count": count})


@command.command("map")
@_filter_argument
@_target
@click.option(
    "--direction",
    type=click.Choice(list(MQTT_DIRECTIONS)),
    default="both",
    help="From MQTT clients (in), to them (out), or both. Default: both.",
)
@option.flag("--swap-dots", help="Give a/b the routing key or subject a.b, as RabbitMQ does.")
@click.option(
    "--qos", type=click.IntRange(0, 2), default=1, help="QoS of outgoing messages. Default: 1."
)
@option.flag("--kafka-key-hash", help="Choose partitions as Kafka's Java client does.")
@yes_option
def set_mapping(topic_filter: str, yes: bool, **given: Any) -> None:
    """Connect the MQTT topics that FILTER matches to a topic or an exchange."""
    _check_target(given)
    if given["direction"] == "in":
        given |= _confirm_unsent(topic_filter, given, yes=yes)
    else:
        given["allow_data_loss"] = yes
    mapping = change(lambda client: client.mqtt.set_mapping(topic_filter, **given))
    output = current_output()
    row = _mapping_row(mapping)
    shown = {name: row.get(name) for _, name in _MAPPING_COLUMNS}
    output.one(shown if output.form == "table" else as_dict(mapping))


@command.command("unmap")
@_filter_argument
@_target
@_if_exists_option
@yes_option
def delete_mapping(topic_filter: str, if_exists: bool, yes: bool, **given: Any) -> None:
    """Delete a mapping. The messages that have crossed it stay.

    If some still wait to go out to clients, it asks first, and a script needs --yes.
    """
    _check_target(given)
    given["consent"] = _confirm_unsent(topic_filter, given, yes=yes).get("consent", b"")
    existed = change(lambda client: client.mqtt.delete_mapping(topic_filter, **given))
    if not existed and not if_exists:
        text = f"{topic_filter!r} is not mapped to {given['topic'] or given['exchange']}"
        raise failures.CommandFailed("MAPPING_NOT_FOUND", text)
    current_output().one({"topic_filter": topic_filter, "existed": existed})


@command.command("mappings")
@listed_namespace_option
def list_mappings(namespace: str | None) -> None:
    """List the mappings."""
    found = run(lambda client: client.mqtt.list_mappings(namespace=namespace))
    current_output().messages(found, _MAPPING_COLUMNS, _mapping_row)


def _confirm_unsent(topic_filter: str, given: dict[str, Any], *, yes: bool) -> Permit:
    """Asks before a mapping stops sending to clients, if records still wait for that."""

    async def estimate(client: Client) -> PolicyImpact:
        target = {name: given[name] for name in ("namespace", "topic", "exchange")}
        mapping = pb.MqttMapping(topic_filter=topic_filter, **target)
        return await removal_impact(client, delete_mqtt_mapping={"mapping": mapping})

    return confirm_alteration(yes, estimate)


def _check_target(given: dict[str, Any]) -> None:
    if (given["topic"] is None) == (given["exchange"] is None):
        raise click.UsageError("give exactly one of --topic and --exchange")
    if given["namespace"] == "default":
        given["namespace"] = ""  # A topic's full name may choose another one.


def _session_row(session: pb.MqttSession) -> dict[str, Any]:
    row = as_dict(session)
    filters = [one.topic_filter for one in session.subscriptions]
    if more := session.subscription_count - len(filters):
        filters.append(f"{more:,} more")
    row["filters"] = filters
    row["state"] = f"on node {session.node_id}" if session.node_id else "offline"
    del row["node_id"]
    if session.HasField("error"):
        row = {name: value for name, value in row.items() if not name.endswith("_messages")}
        row["state"] = "unknown"
        row["error"] = session.error.message
    return row


def _shown_retained(message: pb.RetainedMessage) -> dict[str, Any]:
    row = as_dict(message)
    if len(message.payload) < message.payload_bytes:
        with suppress(UnicodeDecodeError):  # This decoder accepts a last character that was cut.
            row["payload"] = codecs.getincrementaldecoder("utf-8")().decode(message.payload) + "…"
    return row


def _mapping_row(mapping: pb.MqttMapping) -> dict[str, Any]:
    row = as_dict(mapping)
    target = f"topic {mapping.topic.partition('/')[2]}"
    if mapping.exchange:
        target = f"exchange {mapping.exchange}"
        if mapping.is_target_missing:
            target += " (deleted)"
    return row | {"direction": row["direction"].lower(), "target": target}
