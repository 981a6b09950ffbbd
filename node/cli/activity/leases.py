"""Implements `quorumq lease`."""

from __future__ import annotations

from typing import Any

import click

from node.cli.framework import option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import as_dict
from node.cli.framework.session import change, current_output, parse_number_pair, run
from node.cli.resources.subscriptions import queue_or_subscription_arguments, subscription_arguments
from quorumq import Client
from quorumq.v1 import admin_pb2 as pb

_COLUMNS = (
    ("partition", "partition"),
    ("lease", "lease_id"),
    ("session", "session_id"),
    ("offsets", "offsets"),
    ("deliveries", "deliveries"),
    ("failures", "failures"),
    ("ends in", "remaining_ms"),
)
_RANGES_SHOWN_MAX = 5


@click.group("lease", cls=CommandGroup)
def command() -> None:
    """List and release leases."""


@command.command("list")
@queue_or_subscription_arguments
@option.non_negative("--partition", help="Show only this partition.")
@option.text("--session", "session_id", help="Show only this session.")
def list_leases(topic: str, subscription: str, **given: Any) -> None:
    """List the leases of a queue subscription by partition.

    A lease without an expiry lasts until its session ends.
    """
    found = run(lambda client: client.admin.list_leases(topic, subscription, **given))
    current_output().messages(found, _COLUMNS, _row)


@command.command("release")
@subscription_arguments
@click.argument("leases", nargs=-1, metavar="[PARTITION:LEASE]...")
@option.text("--session", "session_id", help="Release all leases of this session.")
def release(topic: str, subscription: str, leases: tuple[str, ...], session_id: str) -> None:
    """Release leases for immediate redelivery.

    This does not count as a failed attempt. The previous consumer is not interrupted; it detects
    the lost lease when it settles the records.
    """
    if not leases and not session_id:
        raise click.UsageError("give leases as PARTITION:LEASE, or --session")
    wanted = [parse_number_pair(lease, form="PARTITION:LEASE") for lease in leases]

    async def work(client: Client) -> int:
        return await client.admin.release_leases(topic, subscription, wanted, session_id=session_id)

    current_output().one({"released_records": change(work)})


def _row(lease: pb.LeaseInfo) -> dict[str, Any]:
    """Takes the counts from the first range, because all records of a lease have the same ones."""
    shown = [f"{r.first}-{r.last}" if r.last > r.first else f"{r.first}" for r in lease.ranges]
    if len(shown) > _RANGES_SHOWN_MAX:
        shown[_RANGES_SHOWN_MAX:] = [f"and {len(shown) - _RANGES_SHOWN_MAX} more ranges"]
    return {
        **as_dict(lease),
        "offsets": " ".join(shown),
        "deliveries": lease.ranges[0].delivery_count,
        "failures": lease.ranges[0].failed_attempts,
    }
