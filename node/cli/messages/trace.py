"""Implements `quorumq trace`."""

from __future__ import annotations

import os

import click

from node.cli.completion import complete_subscription, complete_topic
from node.cli.framework import failures
from node.cli.framework.numbers import limit_option
from node.cli.framework.output import as_dict
from node.cli.framework.session import current_output, parse_place, run
from node.cli.messages.trace_text import trace_lines
from quorumq.v1 import admin_pb2 as pb


@click.command("trace")
@click.argument("topic", shell_complete=complete_topic)
@click.argument("position", metavar="[PARTITION:OFFSET]", required=False)
@click.option("--key", help="Search for records with this key, newest first.")
@click.option("--dedup-id", help="Search for the record with this dedup id.")
@click.option("--partition", type=click.IntRange(0), help="Search only this partition.")
@click.option(
    "--subscription", shell_complete=complete_subscription, help="Show only this subscription."
)
@limit_option("--count", default=5, most=20, help="Maximum number of matches.")
@limit_option(
    "--max-records",
    default=1_000_000,
    help="Stop a search at the end of the page that reaches this many records.",
)
@click.option("--page-token", default="", help="Continue the search that printed this token.")
def command(
    topic: str,
    position: str | None,
    *,
    key: str | None,
    dedup_id: str | None,
    partition: int | None,
    subscription: str | None,
    count: int,
    max_records: int,
    page_token: str,
) -> None:
    """Show where a record is and what each subscription has done with it.

    Name the record as PARTITION:OFFSET, or search with --key or --dedup-id. The trace of a dead
    letter or of a redriven copy includes that of its original.
    """
    if [position, key, dedup_id].count(None) != 2:
        raise click.UsageError("give exactly one of PARTITION:OFFSET, --key and --dedup-id")
    offset = None
    if position is not None:
        if partition is not None or page_token:
            raise click.UsageError("--partition and --page-token are only for searches")
        partition, offset = parse_place(position, form="PARTITION:OFFSET")
    response = run(
        lambda client: client.admin.trace(
            topic,
            partition,
            offset,
            key=None if key is None else os.fsencode(key),
            dedup_id=dedup_id,
            subscription=subscription or "",
            max_matches=count,
            max_records=max_records,
            page_token=page_token,
        ),
    )
    output = current_output()
    if output.form == "table":
        print(*trace_lines(response, is_search=position is None), sep="\n")
    else:
        output.one(as_dict(response))
    _check_found(response)


def _check_found(response: pb.TraceRecordResponse) -> None:
    """Raises CommandFailed if there is no record to report on."""
    presences = {trace.presence for trace in response.traces}
    has_skipped = any(part.HasField("error") for part in response.scanned)
    if presences == {pb.RECORD_PRESENCE_UNSPECIFIED} or (has_skipped and not presences):
        raise failures.CommandFailed("NO_LEADER", "a partition did not answer")
    if presences == {pb.RECORD_PRESENCE_NOT_WRITTEN}:
        raise failures.CommandFailed("RECORD_NOT_FOUND", "no record has this offset yet")
    if not presences:
        raise failures.CommandFailed("RECORD_NOT_FOUND", "none of the searched records matches")
