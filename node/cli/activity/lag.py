"""Implements `quorumq lag`."""

from __future__ import annotations

from typing import Any

import click

from node.cli.activity.accounts import show_accounts
from node.cli.activity.blocking_records import show_blocking_records
from node.cli.activity.transactions import show_blocking
from node.cli.completion import complete_subscription, complete_topic
from node.cli.framework.controls import controls_column, controls_field
from node.cli.framework.output import as_dict
from node.cli.framework.session import current_output, run
from node.cli.resources.subscriptions import PARTITION_COLUMNS, partition_dict
from quorumq import Client
from quorumq.v1 import admin_pb2 as pb

_SUMS = ("backlog_records", "leased_records", "delayed_records", "dead_lettering_records")
_DROPPED = ("retention_dropped_records", "ttl_dropped_records", "attempt_limit_dropped_records")
_TOPIC_COLUMNS = (
    ("subscription", "subscription"),
    *((heading, key) for heading, key in PARTITION_COLUMNS if key in _SUMS),
    ("oldest", "oldest_unsettled_ms"),
    ("partitions unknown", "partitions_unknown"),
    *((heading, key) for heading, key in PARTITION_COLUMNS if key in _DROPPED),
)


@click.command("lag")
@click.argument("topic", shell_complete=complete_topic)
@click.argument("subscription", shell_complete=complete_subscription, default="")
def command(topic: str, subscription: str) -> None:
    """Show the backlog of SUBSCRIPTION by partition.

    Without SUBSCRIPTION, show totals for each subscription of TOPIC. The backlog includes delayed
    records and excludes leased ones. `oldest` is how long the oldest unsettled record has been due.
    A Kafka group has no backlog in a partition until it has committed an offset there.
    The column `delivery` appears if a subscription is paused or has a rate limit.

    `trimmed`, `expired` and `exhausted` count the unsettled records that retention, a TTL and the
    attempt limit have removed from a queue, including those that became dead letters. Further
    tables show what became of all received records, and each cause that has removed some.

    Records in or behind an open transaction are not in the backlog. The last table shows them, from
    the last stable offset of their partition on.
    """

    async def work(client: Client) -> list[pb.DescribeSubscriptionResponse]:
        names = [subscription]
        if not subscription:
            names = [row.name for row in await client.admin.list_subscriptions(topic)]
        return [await client.admin.describe_subscription(topic, name) for name in names]

    described = run(work)
    output = current_output()
    if subscription:
        controls = controls_field(described[0].subscription.controls)
        rows = [partition_dict(row) | controls for row in described[0].partitions]
        output.items(rows, [*PARTITION_COLUMNS, *controls_column(rows)])
    else:
        rows = [summed(one) | controls_field(one.subscription.controls) for one in described]
        output.items(rows, [*_TOPIC_COLUMNS, *controls_column(rows)])
    # The account of a group without an offset counts every stored record as waiting.
    begun = [one for one in described if not all(row.has_no_offset for row in one.partitions)]
    show_accounts(output, {one.subscription.name: one.account for one in begun})
    # All subscriptions of a topic wait for the same transactions.
    show_blocking(output, described[0].partitions if described else ())
    for one in described:
        show_blocking_records(output, one)


def summed(described: pb.DescribeSubscriptionResponse) -> dict[str, Any]:
    """Sums the partitions that answered. If none did, a figure is None, because 0 would mean that
    nothing waits."""
    known = [row for row in described.partitions if not row.HasField("error")]
    has_no_offsets = all(row.has_no_offset for row in known)
    unknown = ("backlog_records", "oldest_unsettled_ms") if has_no_offsets else ()
    return {
        "subscription": described.subscription.name,
        **{
            name: sum(getattr(row, name) for row in known) if known else None
            for name in _SUMS + _DROPPED
        },
        "oldest_unsettled_ms": max((row.oldest_unsettled_ms for row in known), default=None),
        "withheld_records": sum(row.blocking_transaction.withheld_records for row in known)
        if known
        else None,
        "partitions_unknown": len(described.partitions) - len(known),
        "account": as_dict(described.account) if described.HasField("account") else None,
        **dict.fromkeys(unknown),
    }
