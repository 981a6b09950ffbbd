"""`quorumq session`: the sessions of consumers."""

from __future__ import annotations

import click

from node.cli.activity.connections import show_consumers_of
from node.cli.framework.groups import CommandGroup
from node.cli.framework.session import change, current_output, run
from node.cli.resources.subscriptions import queue_or_subscription_arguments, subscription_arguments

_COLUMNS = (
    ("session", "session_id"),
    ("consumer", "consumer_name"),
    ("node", "node_id"),
    ("partitions", "partitions"),
    ("leased", "leased_records"),
    ("silent", "silent_ms"),
    ("timeout", "session_timeout_ms"),
)
# Each of these appears only if some session has a value for it.
_OPTIONAL_COLUMNS = (("groups", "message_groups"), ("selector", "selector"))


@click.group("session", cls=CommandGroup)
def command() -> None:
    """List and terminate consumer sessions."""


@command.command("list")
@queue_or_subscription_arguments
def list_sessions(topic: str, subscription: str) -> None:
    """List the consumer sessions of a subscription.

    Node 0 means that the consumer is disconnected. It can reconnect until its session times out.
    A Redis consumer never times out, and also has node 0 after five minutes without a read.
    Each pull or Kafka share fetch that holds records is a session with timeout 0. A pull has
    node 0, whether or not its consumer is connected.
    The AMQP consumers of a node share one session, so a second table shows each consumer with its
    connection.
    """

    rows = run(lambda client: client.admin.list_sessions(topic, subscription))
    used = [one for one in _OPTIONAL_COLUMNS if any(getattr(row, one[1]) for row in rows)]
    current_output().messages(rows, (*_COLUMNS, *used))
    show_consumers_of(topic=topic, subscription=subscription)


@command.command("kick")
@subscription_arguments
@click.argument("session_id")
def kick(topic: str, subscription: str, session_id: str) -> None:
    """Terminate a consumer session and release its records.

    This does not count as a failed attempt. The consumer is notified and may open a new session.
    Use `quorumq session list` to find SESSION_ID.
    """
    released = change(lambda client: client.admin.kick_session(topic, subscription, session_id))
    current_output().one({"released_records": released})
