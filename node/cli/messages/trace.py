"""Implements `quorumq trace`."""

from __future__ import annotations

import os
from typing import Any

import click

from node.cli.completion import complete_subscription, complete_topic
from node.cli.framework import failures, option
from node.cli.framework.numbers import limit_option
from node.cli.framework.output import as_dict
from node.cli.framework.session import current_output, parse_number_pair, run
from node.cli.messages.trace_text import trace_lines
from quorumq.v1 import admin_pb2 as pb


@click.command("trace")
@click.argument("topic", shell_complete=complete_topic)
@click.argument("position", metavar="[PARTITION:OFFSET]", required=False)
@click.option("--key", help="Search for records with this key, newest first.")
@click.option("--dedup-id", help="Search for the record with this dedup id.")
@option.non_negative("--partition", help="Search only this partition.")
@click.option(
    "--subscription", shell_complete=complete_subscription, help="Show only this subscription."
)
@limit_option("--count", default=5, most=20, help="Maximum number of matches.")
@limit_option(
    "--max-records",
    default=1_000_000,
    help="Stop a search at the end of the page that reaches this many records.",
)
@option.text("--page-token", help="Continue the search that printed this token.")
def command(
    topic: str,
    position: str | None,
    key: str | None,
    partition: int | None,
    count: int,
    **given: Any,
) -> None:
    """Show where a record is and what each subscription has done with it.

    Name the record as PARTITION:OFFSET, or search with --key or --dedup-id. The trace of a dead
    letter or of a redriven copy includes that of its original.
    """
    if [position, key, given["dedup_id"]].count(None) != 2:
        raise click.UsageError("give exactly one of PARTITION:OFFSET, --key and --dedup-id")
    offset = None
    if position is not None:
        if partition is not None or given["page_token"]:
            raise click.UsageError("--partition and --page-token are only for searches")
        partition, offset = parse_number_pair(position, form="PARTITION:OFFSET")
    given["key"] = None if key is None else os.fsencode(key)
    given["subscription"] = given["subscription"] or ""
    given["max_matches"] = count
    response = run(lambda client: client.admin.trace(topic, partition, offset, **given))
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
