"""Implements `quorumq dlq`, which lists, summarizes, redrives and purges dead letters."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import click

from node.cli.completion import complete_subscription, complete_topic
from node.cli.framework import failures, option, session
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import confirm_removal, preparing_question
from node.cli.framework.listings import limited
from node.cli.framework.numbers import limit_option
from node.cli.framework.output import as_dict, shown
from node.cli.messages import letter_search
from node.cli.messages.kept_letters import keepers_of, list_kept, summarize_kept
from node.cli.messages.merged_reader import read_by_time, warn_of_transactions
from node.cli.messages.record_moves import read_body
from node.cli.messages.search import Search, search_options
from node.cli.messages.topic_letters import list_unsettled, read_all, read_listed, reader_factory
from node.cli.nodes.operations import operate, wait_option
from quorumq import Client
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as pb

_PURGING = "deleting dead letters"
_COLUMNS = (
    ("partition", "partition"),
    ("offset", "offset"),
    ("topic", "topic"),
    ("subscription", "subscription"),
    ("attempts", "attempts"),
    ("given up", "last_at_ms"),
    ("reason", "reason"),
    ("key", "key"),
)
_SUMMARY_COLUMNS = (
    ("dead letters", "record_count"),
    ("topic", "source_topic"),
    ("subscription", "source_subscription"),
    ("reason", "reason"),
    ("last", "last_at_ms"),
    ("examples", "examples"),
)
_filters = session.options(
    click.option(
        "--topic", shell_complete=complete_topic, help="Select dead letters from this source topic."
    ),
    click.option(
        "--subscription",
        shell_complete=complete_subscription,
        help="Select dead letters from this source subscription. Requires --topic.",
    ),
    click.option("--reason", help="Select dead letters whose reason contains this text."),
    click.option("--exact-reason", help="Select dead letters with exactly this reason."),
    option.repeated(
        "--record",
        "records",
        metavar="PARTITION:OFFSET",
        help="Select the dead letter at this position of the dead-letter topic. Repeatable.",
    ),
    click.option("--key", help="Select dead letters with this key."),
    search_options,
    option.positive("--count", help="Maximum number of dead letters."),
)
_kept_by = click.option(
    "--kept-by",
    metavar="SUBSCRIPTION",
    shell_complete=complete_subscription,
    help="Select the dead letters that this queue of the topic keeps. By default, those that any"
    " queue keeps are selected, unless the topic is a dead-letter target.",
)
_dry_run = option.flag("--dry-run", help="Count matching dead letters without changing them.")


@click.group("dlq", cls=CommandGroup)
def command() -> None:
    """List, summarize, redrive and purge dead letters.

    Name the dead-letter topic or queue that has received them, or the queue that keeps its own.
    """


async def _warn_of_delays(client: Client, topic: str) -> bool:
    """Warns and returns True if the topic's dead letters may be live messages of a retry cycle.

    They are not left out, because a queue that keeps expired messages looks the same.
    """
    try:
        statistics = await client.admin.get_statistics(topic)
    except QuorumqError:
        return False  # The command itself reports a bad name or an outage.
    is_delayed = any(row.is_delay_target for row in statistics.topics)
    if is_delayed:
        failures.warn(
            f"{topic} is a delay queue or is fed by one, so its dead letters may be live messages"
            f" that still await processing. A redrive or purge removes them from {topic}"
        )
    return is_delayed


@command.command("list")
@click.argument("dead_letter_topic", shell_complete=complete_topic)
@limit_option("--count", default=100, help="Maximum number of dead letters to show.")
@_kept_by
@search_options
@option.flag("--bodies", help="Add the bodies to the table. Other formats always have them.")
def list_letters(
    dead_letter_topic: str, count: int, kept_by: str | None, search: Search | None, bodies: bool
) -> None:
    """List unsettled dead letters, oldest first, with their source and failure reason."""
    rows, other_count = session.run(
        partial(_oldest_letters, dead_letter_topic, count, kept_by, search=search)
    )
    if other_count:
        ended = (
            f". The search ended after {count} of them, see --count" if other_count > count else ""
        )
        failures.warn(
            f"{dead_letter_topic} has records that are not dead letters,"
            f" `quorumq read {dead_letter_topic}` shows them{ended}"
        )
    rows = limited(rows, count, "--count")
    session.current_output().items(rows, (*_COLUMNS, ("value", "value")) if bodies else _COLUMNS)


async def _oldest_letters(
    topic: str, count: int, kept_by: str | None, client: Client, *, search: Search | None = None
) -> tuple[list[dict[str, Any]], int]:
    """Returns up to one more than `count` dead letters, and the number of other records."""
    keepers = await keepers_of(client, topic, kept_by)
    if not keepers:
        await _warn_of_delays(client, topic)
    if search is not None:
        return await letter_search.list_matches(client, topic, keepers, search, count + 1), 0
    if keepers:
        return await list_kept(client, topic, keepers, count + 1), 0
    open_reader = reader_factory(client, topic)
    if (listing := await list_unsettled(client, topic, count + 1)) is None:
        async with read_by_time(client, open_reader(), open_reader) as reader:
            return await read_all(reader, count + 1)
    letters, other_count = listing
    await warn_of_transactions(client, topic)
    return await read_listed(open_reader, letters, count + 1), other_count


@command.command("summary")
@click.argument("dead_letter_topic", shell_complete=complete_topic)
@limit_option(
    "--max-records",
    default=200_000,
    help="Stop at the end of the page that reaches this many records.",
)
@option.text("--page-token", help="Continue the summary that printed this token.")
@_kept_by
@search_options
def summary(
    dead_letter_topic: str, kept_by: str | None, search: Search | None, **paging: Any
) -> None:
    """Count unsettled dead letters by source and failure reason."""
    if search is not None and paging["page_token"]:
        raise click.UsageError("--page-token cannot be combined with --filter")

    async def work(client: Client) -> pb.SummarizeDeadLettersResponse:
        keepers = await keepers_of(client, dead_letter_topic, kept_by)
        if search is not None:
            return await letter_search.summarize(client, dead_letter_topic, keepers, search)
        if keepers:
            return await summarize_kept(client, dead_letter_topic, keepers)
        await _warn_of_delays(client, dead_letter_topic)
        return await client.admin.summarize_dead_letters(dead_letter_topic, **paging)

    response = session.run(work)
    output = session.current_output()
    if output.form != "table":
        output.one(as_dict(response))
        return
    rows = [
        as_dict(group) | {"examples": [f"{at.partition}:{at.offset}" for at in group.examples[:3]]}
        for group in response.groups
    ]
    output.items(rows, _SUMMARY_COLUMNS)
    if response.ungrouped_records:
        failures.warn(f"{response.ungrouped_records:,} dead letters are in further, smaller groups")
    if response.other_records:
        failures.warn(f"{response.other_records:,} records are not dead letters")
    for part in response.scanned:
        if part.HasField("error"):
            failures.warn(f"partition {part.partition} was skipped: {part.error.message}")
    if response.next_page_token:
        records = sum(part.scanned_records for part in response.scanned)
        failures.warn(
            f"only {records:,} records were read; raise --max-records, or continue with"
            f" --page-token {response.next_page_token}"
        )


@command.command("redrive")
@click.argument("dead_letter_topic", shell_complete=complete_topic)
@_filters
@_kept_by
@option.positive("--rate", default=None, help="Maximum records per second.")
@click.option(
    "--unsettled-in",
    metavar="SUBSCRIPTION",
    help="Only records that this queue of the dead-letter topic has not settled.",
)
@click.option(
    "--to",
    "destination",
    nargs=2,
    metavar="TOPIC SUBSCRIPTION",
    help="Move the records to this queue instead of their sources.",
)
@click.option(
    "--value-file",
    type=click.File("rb"),
    help="The file with a new body for the one --record, or - for standard input.",
)
@_dry_run
@session.yes_option
@wait_option
def redrive(**given: Any) -> None:
    """Return unsettled dead letters to their source subscriptions.

    Each record is requeued once with its failure count reset, and is removed from the dead-letter
    topic. Other subscriptions do not receive it. With --unsettled-in, it leaves only that queue.
    Use `quorumq cluster cancel` to stop a redrive.
    """
    _redrive_or_purge(**given)


@command.command("purge")
@click.argument("dead_letter_topic", shell_complete=complete_topic)
@_filters
@_kept_by
@_dry_run
@session.yes_option
@wait_option
def purge(**given: Any) -> None:
    """Delete dead letters, including settled ones that are still stored."""
    _redrive_or_purge(discard=True, **given)


def _confirm_move(
    request: pb.RedriveRequest, topic: str, *, is_delayed: bool, is_divided: bool, yes: bool
) -> None:
    """A purge needs consent, which is added to the request. A redrive removes nothing, and asks
    only at a terminal, about live messages."""
    risk = ", which may be live messages" if is_delayed else ""
    question = f"Delete dead letters of {topic}{risk}?"
    if request.discard and is_divided:  # No preview takes so many positions, but they limit it.
        effect = f"This deletes up to {len(request.selection.records):,} messages"
        session.confirm(yes, _PURGING, question, effect=effect)
    elif request.discard:
        request.consent = confirm_removal(yes, _PURGING, question, redrive=request)
    elif is_delayed and sys.stdin.isatty():
        session.confirm(yes, "", f"Redrive dead letters of {topic}{risk}?")


def _keeper(topic: str, filters: dict[str, Any]) -> str:
    """Returns the queue whose kept letters a redrive or a purge selects, or an empty name."""
    if filters.get("unsettled_in") and filters["kept_by"] is None:
        return ""
    keepers = session.run(lambda client: keepers_of(client, topic, filters["kept_by"]))
    if filters["subscription"] in keepers:
        return str(filters["subscription"])
    if len(keepers) > 1:
        names = shown(", ".join(keepers))
        raise click.UsageError(f"several queues keep dead letters; --kept-by selects one: {names}")
    return keepers[0] if keepers else ""


def _check_filters(filters: dict[str, Any]) -> None:
    """Raises click.UsageError."""
    for name in ("topic", "subscription", "reason"):
        if filters[name] == "":  # on the wire this means all of them
            raise click.UsageError(f"--{name} is empty")
    if filters.get("unsettled_in") == "" or "" in (filters.get("destination") or ()):
        raise click.UsageError("--unsettled-in and --to need names that are not empty")
    if filters["subscription"] is not None and filters["topic"] is None:
        raise click.UsageError("--subscription needs --topic: each topic has its own")
    if filters.get("value_file") and len(filters["records"]) != 1:
        raise click.UsageError("--value-file needs exactly one --record")


def _redrive_or_purge(
    dead_letter_topic: str,
    *,
    rate: int | None = None,
    dry_run: bool,
    discard: bool = False,
    yes: bool,
    wait: bool,
    search: Search | None,
    **filters: Any,
) -> None:
    _check_filters(filters)
    records = [
        session.parse_number_pair(text, form="PARTITION:OFFSET") for text in filters["records"]
    ]
    with preparing_question(yes or dry_run or not discard, _PURGING):
        keeper = _keeper(dead_letter_topic, filters)
        is_delayed = session.run(lambda client: _warn_of_delays(client, dead_letter_topic))
        if search is not None:
            find = partial(letter_search.positions, dead_letter_topic, search, discard=discard)
            queue = filters.get("unsettled_in") or ""
            records = session.run(partial(find, named=records, kept_by=keeper, unsettled_in=queue))
    request = pb.RedriveRequest(
        source_topic=filters["topic"],
        source_subscription=filters["subscription"],
        reason_contains=filters["reason"],
        key=None if filters["key"] is None else filters["key"].encode(),
        max_records=filters["count"],
        records_per_s_max=rate,
        dry_run=dry_run,
        discard=discard,
        subscription=filters.get("unsettled_in"),
        kept_by=keeper,
        value=read_body(filters["value_file"]) if filters.get("value_file") else None,
    )
    if destination := filters.get("destination"):
        request.destination_topic, request.destination_subscription = destination
    if records or filters["exact_reason"] is not None:
        selection = pb.RedriveSelection(
            dead_letter_topic=dead_letter_topic,
            records=[pb.PartitionOffset(partition=number, offset=at) for number, at in records],
            reason=filters["exact_reason"],
        )
        request.selection.CopyFrom(selection)
    else:
        request.dead_letter_topic = dead_letter_topic
    is_divided = search is not None and len(records) > letter_search.SELECTED_RECORDS_MAX
    if is_divided and not wait:
        raise click.UsageError("--no-wait cannot be used, because so many matches go in parts")
    _confirm_move(
        request, dead_letter_topic, is_delayed=is_delayed, is_divided=is_divided, yes=yes or dry_run
    )

    if dry_run:
        verb = "deleted" if discard else "redriven"
        print(f"dry run: matching dead letters are counted, and none is {verb}", file=sys.stderr)
    if is_divided:
        letter_search.redrive_in_parts(request)
    else:
        operate(lambda client: client.admin._start_redrive(request), wait=wait)
