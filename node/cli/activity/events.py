"""Implements `quorumq events`."""

from __future__ import annotations

import time
from typing import Any

import click

from node.cli.completion import complete_exchange, complete_queue, complete_topic
from node.cli.framework import option
from node.cli.framework.given_names import resolve_queue
from node.cli.framework.listings import contains_option, limited
from node.cli.framework.namespaces import listed_namespace_option
from node.cli.framework.numbers import Milliseconds, limit_option
from node.cli.framework.output import as_dict, shown_name, shown_time
from node.cli.framework.session import current_output, run
from quorumq.v1 import events_pb2 as pb

_RECENT_EVENTS = 5
_COLUMNS = (
    ("time", "time"),
    ("event", "event"),
    ("resource", "subject"),
    ("messages", "messages"),
    ("by", "by"),
    ("policy", "policy"),
    ("detail", "detail"),
)


@click.command("events")
@click.argument("queue", shell_complete=complete_queue, required=False)
@click.option("--topic", shell_complete=complete_topic, help="Only this topic.")
@click.option("--subscription", help="With --topic, leave out its other subscriptions.")
@click.option("--exchange", shell_complete=complete_exchange, help="Only this exchange.")
@option.flag("--mqtt", help="Only the MQTT messages that nobody had subscribed to.")
@click.option("--operation", help="Only this event, such as PurgeQueue or IdleExpiry.")
@click.option("--since", type=Milliseconds(1), help="Only within this time, such as 2h.")
@listed_namespace_option
@contains_option
@limit_option("--limit", default=100, help="List at most this many.")
def command(
    queue: str | None, namespace: str | None, mqtt: bool, limit: int, **filters: Any
) -> None:
    """Show what removed messages or changed their limits, newest first.

    The log has what operators, clients and the broker did. It includes unroutable messages, and
    the resources that no longer exist. QUEUE may be NAMESPACE/NAME, or the name of a topic.
    """
    resources = (queue, filters["topic"], filters["exchange"], mqtt or None)
    if sum(resource is not None for resource in resources) > 1:
        raise click.UsageError("give at most one of QUEUE, --topic, --exchange and --mqtt")
    if queue is not None:
        namespace, filters["queue"] = resolve_queue(queue, namespace or "default")
    if mqtt:
        filters["scope"] = pb.EVENT_SCOPE_MQTT
    since = filters.pop("since")
    contains = filters.pop("contains")
    if since is not None:
        filters["since_ms"] = max(0, int(time.time() * 1000) - since)
    filters |= {"namespace": namespace, "all_namespaces": not namespace, "name_contains": contains}
    given = {name: value for name, value in filters.items() if value is not None}
    found = run(lambda client: client.admin.list_events(limit=limit + 1, **given))
    current_output().messages(limited(found, limit), _COLUMNS, _row)


def show_events_of(**resource: str) -> None:
    """Adds the latest events of a resource to another command's tables."""
    if current_output().form != "table":
        return
    found = run(lambda client: client.admin.list_events(limit=_RECENT_EVENTS, **resource))
    if found:
        print()
        current_output().messages(found, _COLUMNS, _row, title="Recent events")


def _row(event: pb.Event) -> dict[str, Any]:
    row = as_dict(event)
    name = event.name or ("''" if event.scope == pb.EVENT_SCOPE_EXCHANGE else "")
    location = "/".join(filter(None, (shown_name(event.namespace), name)))
    connection = " ".join(filter(None, (event.protocol, event.host)))
    notes = [event.detail]
    if event.recent_keys:
        notes.append("recent keys: " + ", ".join(map(repr, event.recent_keys)))
    if event.at_ms - event.first_at_ms >= 1_000:
        notes.append(f"since {shown_time(event.first_at_ms)}")
    return row | {
        "time": shown_time(event.at_ms),
        "event": event.operation + (f" ({event.count:,} times)" if event.count > 1 else ""),
        "subject": f"{row['scope'].lower()} {location}".strip(),
        "by": (event.principal or "the broker") + (f" ({connection})" if connection else ""),
        "detail": "; ".join(filter(None, notes)),
    }
