"""`quorumq connection`: the connections of clients, over all protocols and nodes."""

from __future__ import annotations

from typing import Any

import click

from node.cli.completion import complete_queue
from node.cli.framework import failures, option, session
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import listed_namespace_option
from node.cli.framework.output import Output, as_dict, shown_bytes, shown_name
from quorumq import Client
from quorumq.errors import NotFound, QuorumqError
from quorumq.v1 import connections_pb2 as pb

TABLE_ROWS = 200
_IDENTITY_COLUMNS = (("connection", "connection_id"), ("address", "address"), ("user", "user"))
_COLUMNS = (
    *_IDENTITY_COLUMNS,
    ("protocol", "protocol"),
    ("client", "client"),
    ("state", "state"),
    ("consumes", "sources"),
    ("leased", "held_messages"),
    ("in/s", "published"),
    ("out/s", "delivered"),
)
_CONSUMER_COLUMNS = (
    ("consumer", "name"),
    ("kind", "kind"),
    ("consumes", "source"),
    ("prefetch", "prefetch"),
    ("leased", "held_messages"),
)
_CHANNEL_COLUMNS = (
    ("channel", "number"),
    ("consumers", "consumer_count"),
    ("prefetch", "consumer_prefetch"),
    ("shared prefetch", "channel_prefetch"),
    ("leased", "held_messages"),
    ("confirms", "is_confirming"),
    ("transactions", "is_transactional"),
)

_with_filters = session.options(
    click.option("--address", help="An IP address, ADDRESS:PORT, or a network such as 10.0.0.0/8."),
    click.option("--of-user", "user", help="The user that has logged in."),
    click.option(
        "--protocol",
        type=click.Choice(
            ["amqp", "grpc", "http", "kafka", "mqtt", "openwire", "redis", "sqs", "stomp"]
        ),
        help="The protocol.",
    ),
    click.option("--node", "node_id", type=click.IntRange(1, (1 << 63) - 1), help="A node's id."),
    listed_namespace_option,
    click.option("--queue", shell_complete=complete_queue, help="A queue that it consumes."),
    click.option("--topic", help="A topic that it consumes."),
    click.option("--subscription", help="A subscription of --topic that it consumes."),
    click.option("--group", help="A Kafka consumer group that it is a member of."),
    click.option("--text", help="Text in its address, user, client name or consumers."),
    option.non_negative(
        "--limit",
        help=f"List at most this many; 0 lists all. Default: {TABLE_ROWS} in a table, all in JSON.",
    ),
)


@click.group("connection", cls=CommandGroup)
def command() -> None:
    """List, describe and close the connections of clients."""


@command.command("list")
@_with_filters
@option.flag("--most-held-first", help="Order by unsettled messages.")
def list_connections(**given: Any) -> None:
    """List the connections of all protocols and nodes.

    HELD counts messages that were delivered and are not settled. IN/S and OUT/S are the messages
    that the client publishes and receives per second.
    """
    output = session.current_output()
    found = session.run(lambda client: client.admin.list_connections(**_arguments(output, given)))
    output.messages(found.connections, _COLUMNS, _row)
    _warn_if_incomplete(len(found.connections), found)


@command.command("consumers")
@_with_filters
def list_consumers(**given: Any) -> None:
    """List consumers, each with its connection."""
    output = session.current_output()
    found = session.run(lambda client: client.admin.list_consumers(**_arguments(output, given)))
    _show_consumers(output, found)
    if not found.consumers and output.form == "table":
        failures.warn("no consumer matches; names are not checked, so look for a misspelling")


@command.command("describe")
@click.argument("connection_id")
def describe(connection_id: str) -> None:
    """Show a connection with its channels and consumers."""
    found = session.run(lambda client: client.admin.describe_connection(connection_id))
    output = session.current_output()
    info = found.connection
    if output.form != "table":
        output.one(as_dict(found))
        return
    totals = info.totals
    rates = info.rates
    shown = {"connection_id": info.connection_id, "address": _address(info)} | as_dict(info)
    for name in ("host", "port", "sources", "totals", "rates"):
        del shown[name]
    shown |= {
        "published": f"{totals.published_messages:,} ({_rate(rates.published_messages)}/s)",
        "delivered": f"{totals.delivered_messages:,} ({_rate(rates.delivered_messages)}/s)",
        "received": _bytes_with_rate(totals.received_bytes, rates.received_bytes),
        "sent": _bytes_with_rate(totals.sent_bytes, rates.sent_bytes),
    }
    output.one(shown)
    if found.channels:
        print()
        output.messages(found.channels, _CHANNEL_COLUMNS, title="Channels")
    if found.consumers:
        print()
        columns = (*_CONSUMER_COLUMNS, *([("channel", "channel")] if found.channels else ()))
        output.items([_consumer_row(one) for one in found.consumers], columns, title="Consumers")
    if len(found.consumers) < info.consumer_count:
        failures.warn(f"{len(found.consumers):,} of {info.consumer_count:,} consumers are shown")


@command.command("close")
@click.argument("connection_ids", nargs=-1, required=True, metavar="CONNECTION_ID...")
@option.text("--reason", help="Sent to the client if its protocol allows, and logged.")
@session.yes_option
def close(connection_ids: tuple[str, ...], reason: str, yes: bool) -> None:
    """Disconnect clients, and return the messages that they hold to their queues.

    Most clients connect again. To keep one out, disable its user or revoke its token first.
    """
    wanted = list(dict.fromkeys(connection_ids))
    what = f"connection {wanted[0]}" if len(wanted) == 1 else f"{len(wanted)} connections"
    session.confirm(yes, "closing a connection", f"Close {what}?")
    closed: list[pb.ConnectionInfo] = []
    errors: list[QuorumqError] = []

    async def work(client: Client) -> None:
        for connection_id in wanted:
            try:
                closed.append(await client.admin.close_connection(connection_id, reason=reason))
            except NotFound as error:  # One that has gone by itself must not spare the others.
                errors.append(error)
        for earlier in errors[:-1]:
            failures.warn(earlier.message)
        if errors:
            raise errors[-1]

    try:
        session.change(work)
    finally:
        if closed:
            columns = (*_IDENTITY_COLUMNS, ("client", "client"), ("returned", "held_messages"))
            session.current_output().messages(closed, columns, _row)


def show_consumers_of(**source: str) -> None:
    """Adds the consumers of a queue or subscription to another command's tables."""
    output = session.current_output()
    if output.form != "table":
        return
    found = session.run(lambda client: client.admin.list_consumers(limit=TABLE_ROWS, **source))
    if found.consumers or found.unlisted_nodes:
        print()
        _show_consumers(output, found, title="Consumers")


def _show_consumers(output: Output, found: pb.ListConsumersResponse, title: str = "") -> None:
    has_selectors = any(consumer.selector for consumer in found.consumers)
    selectors = [("selector", "selector")] if has_selectors else []
    columns = (*_CONSUMER_COLUMNS, *_IDENTITY_COLUMNS, ("client", "client"), *selectors)
    output.messages(found.consumers, columns, _consumer_row, title=title)
    _warn_if_incomplete(len(found.consumers), found)


def _arguments(output: Output, given: dict[str, Any]) -> dict[str, Any]:
    arguments = {name: value for name, value in given.items() if value is not None}
    return {"limit": TABLE_ROWS if output.form == "table" else 0} | arguments


def _warn_if_incomplete(
    count: int, found: pb.ListConnectionsResponse | pb.ListConsumersResponse
) -> None:
    for node in found.unlisted_nodes:
        failures.warn(f"the clients of node {node.node_id} are missing: {node.message}")
    if count < found.total and found.next_page_token:
        advice = "`quorumq connection` has filters and --limit"
        failures.warn(f"{count:,} of {found.total:,} are shown; {advice}")


def _row(info: pb.ConnectionInfo) -> dict[str, Any]:
    return {
        "connection_id": info.connection_id,
        "address": _address(info),
        "user": info.user,
        "protocol": f"{info.protocol} {info.protocol_version}".strip(),
        "client": info.client_name or info.client_library,
        "state": "waiting" if info.wait_reason and info.state == "running" else info.state,
        "sources": list(map(shown_name, info.sources)),
        "held_messages": info.held_messages,
        "published": _rate(info.rates.published_messages),
        "delivered": _rate(info.rates.delivered_messages),
    }


def _consumer_row(consumer: pb.ConsumerInfo) -> dict[str, Any]:
    row: dict[str, Any] = _row(consumer.connection) | {"held_messages": None} | as_dict(consumer)
    native = shown_name(": ".join(filter(None, (consumer.topic, consumer.subscription))))
    queue = (
        consumer.queue
        if consumer.namespace == "default"
        else f"{shown_name(consumer.namespace)}/{consumer.queue}"
    )
    source = queue if consumer.queue else consumer.group or native
    return row | {"kind": row["kind"].lower().replace("_", " "), "source": source}


def _address(info: pb.ConnectionInfo) -> str:
    return f"[{info.host}]:{info.port}" if ":" in info.host else f"{info.host}:{info.port}"


def _rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 10 or not per_s else f"{per_s:.1f}"


def _bytes_with_rate(total: int, per_s: float) -> str:
    return f"{shown_bytes(total)} ({shown_bytes(round(per_s))}/s)"
