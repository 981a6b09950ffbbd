"""Implements `quorumq record`."""

from __future__ import annotations

import sys
from typing import Any

import click

from node.cli.completion import complete_topic
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.listings import limited
from node.cli.framework.numbers import limit_option
from node.cli.framework.output import as_dict, record_dict, shown_time
from node.cli.framework.session import change, current_output, parse_number_pair, run, yes_option
from node.cli.messages import record_moves
from node.cli.messages.merged_reader import warn_of_transactions
from node.cli.messages.positions import position_arguments
from node.cli.messages.queue_search import cancel_matches, matching
from node.cli.messages.read import readable_value, start_option
from node.cli.messages.search import Search, search_options
from node.cli.nodes.disk_space import warn_of_holders
from node.cli.resources.subscriptions import queue_or_subscription_arguments
from quorumq import Client
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import SETTLEMENT_OUTCOME_NOT_FOUND, SETTLEMENT_OUTCOME_SETTLED

_STATES = {
    "waiting": pb.RECORD_STATE_WAITING,
    "leased": pb.RECORD_STATE_LEASED,
    "delayed": pb.RECORD_STATE_DELAYED,
    "dead-lettering": pb.RECORD_STATE_DEAD_LETTERING,
}
_BROWSE_COLUMNS = (
    ("partition", "partition"),
    ("offset", "offset"),
    ("entry id", "entry_id"),
    ("state", "state"),
    ("deliveries", "delivery_count"),
    ("failures", "failed_attempts"),
    ("session", "session_id"),
    ("key", "key"),
    ("value", "value"),
)
_CANCEL_COLUMNS = (
    ("partition", "partition"),
    ("offset", "offset"),
    ("dedup id", "dedup_id"),
    ("outcome", "outcome"),
)


@click.group("record", cls=CommandGroup)
def command() -> None:
    """Inspect, move, correct and cancel records."""


command.add_command(record_moves.move)
command.add_command(record_moves.replace)


@command.command("get")
@click.argument("topic", shell_complete=complete_topic)
@click.argument("position", nargs=-1, required=True, metavar="PARTITION:OFFSET")
@option.flag("--value", "value_only", help="Print only the bytes of the value.")
def get(topic: str, position: tuple[str, ...], value_only: bool) -> None:
    """Show the record at OFFSET of PARTITION. They can also be given as two arguments."""
    partition, offset = parse_number_pair(":".join(position), form="PARTITION:OFFSET")
    record, entry_id = run(lambda client: client.admin.get_entry(topic, partition, offset))
    if value_only:
        sys.stdout.buffer.write(record.value or b"")
        return
    shown = record_dict(record)
    output = current_output()
    if output.form == "table":
        shown["value"] = readable_value(record)
        shown["timestamp"] = shown_time(record.timestamp_ms)
        shown["append_time"] = shown_time(record.append_time_ms)
        shown["entry_id"] = entry_id
    output.one(shown)


@command.command("browse")
@queue_or_subscription_arguments
@option.non_negative("--partition", help="Show only this partition.")
@option.repeated(
    "--state",
    "states",
    type=click.Choice(list(_STATES)),
    help="Show only records in this state. Can be repeated.",
)
@start_option(
    default="earliest",
    show_default=False,
    help="Begin at an offset, an ISO 8601 time, or a relative time such as -1h.",
)
@click.option("--key", help="Show only records with this key.")
@click.option("--header", metavar="NAME[=VALUE]", help="Show only records with this header.")
@option.text(
    "--selector",
    metavar="CONDITION",
    help="Show only records that match this SQL-92 condition on headers.",
)
@search_options
@limit_option("--count", default=100, help="Show at most this many records.")
def browse(
    topic: str,
    subscription: str,
    states: tuple[str, ...],
    key: str | None,
    header: str | None,
    search: Search | None,
    count: int,
    **given: Any,
) -> None:
    """List a queue's unsettled records, oldest first, without consuming them.

    A record is waiting (ready for a consumer), leased (held by a consumer), delayed (scheduled for
    later delivery or a retry) or dead-lettering (given up, and kept or being moved).
    """
    name, equals, value = (header or "").partition("=")
    if header is not None and not name:
        raise click.BadParameter(f"{header!r} is not NAME or NAME=VALUE", param_hint="--header")

    async def work(client: Client) -> list[pb.BrowsedRecord]:
        found: list[pb.BrowsedRecord] = []
        records = client.admin.browse_records(
            topic,
            subscription,
            states=[_STATES[state] for state in states],
            key=None if key is None else key.encode(),
            header=(name, value.encode() if equals else None) if header else None,
            **given,
        )
        async for record in records if search is None else matching(client, topic, records, search):
            found.append(record)
            if len(found) > count:
                return found
        partition = given["partition"]
        await warn_of_transactions(client, topic, None if partition is None else [partition])
        return found

    found = run(work)
    if search is not None:
        search.report()
    rows = [_browsed_dict(record) for record in limited(found, count, "--count")]
    current_output().items(rows, _BROWSE_COLUMNS)


def _browsed_dict(browsed: pb.BrowsedRecord) -> dict[str, Any]:
    shown = as_dict(browsed)
    shown.update(shown.pop("record", {}))
    return shown


@command.command("cancel")
@position_arguments()
@option.repeated("--dedup-id", "dedup_ids", help="Cancel the record with this dedup_id.")
@search_options
@option.flag("--dry-run", help="With --filter, list the matching records without cancelling them.")
@yes_option
def cancel(
    topic: str,
    subscription: str,
    positions: tuple[str, ...],
    dedup_ids: tuple[str, ...],
    search: Search | None,
    dry_run: bool,
    yes: bool,
) -> int:
    """Cancel delivery of records in a queue, or skip them in a stream subscription.

    The records remain in the topic for other subscriptions and readers. A consumer that is already
    processing one is not interrupted. The exit code is 3 if a record was not found.

    With --filter, which needs a queue, the command searches first and asks before it cancels.
    """
    if search is not None:
        if positions or dedup_ids:
            raise click.UsageError("--filter cannot be combined with positions or --dedup-id")
        matches = cancel_matches(topic, subscription, search, dry_run=dry_run, yes=yes)
        output = current_output()
        output.messages(matches, _CANCEL_COLUMNS[:2] if dry_run else _CANCEL_COLUMNS)
        if output.form == "table" and not dry_run:
            count = sum(one.outcome == SETTLEMENT_OUTCOME_SETTLED for one in matches)
            print(f"{count:,} of {len(matches):,} matching records cancelled")
        return failures.OK if matches else failures.NOT_FOUND
    if dry_run:
        raise click.UsageError("--dry-run needs --filter")
    if not positions and not dedup_ids:
        raise click.UsageError("give records as PARTITION:OFFSET, or --dedup-id or --filter")
    wanted = [parse_number_pair(position, form="PARTITION:OFFSET") for position in positions]

    async def work(client: Client) -> list[pb.CancelResult]:
        results = await client.admin.cancel_records(
            topic, subscription, wanted, dedup_ids=dedup_ids
        )
        await warn_of_holders(client, topic)
        return results

    results = change(work)
    current_output().messages(results, _CANCEL_COLUMNS)
    is_missing = any(row.outcome == SETTLEMENT_OUTCOME_NOT_FOUND for row in results)
    return failures.NOT_FOUND if is_missing else failures.OK
