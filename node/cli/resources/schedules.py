"""Implements `quorumq schedule`."""

from __future__ import annotations

import os
import sys
from typing import Any

import click

from node.base.units import shown_duration
from node.cli.completion import complete_queue, complete_schedule, complete_topic
from node.cli.framework import failures, option, typed_pairs
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import listed_namespace_option, namespace_option
from node.cli.framework.numbers import Milliseconds, lifetime_option
from node.cli.framework.output import Output, as_dict
from node.cli.framework.session import change, current_output, options, pairs_option, run
from quorumq.v1 import schedules_pb2 as pb

_NUMBER_MAX = 2**53 - 1
# The node refuses a much smaller record, and names its limit.
_INPUT_BYTES_MAX = 1 << 20
_COLUMNS = (
    ("namespace", "namespace"),
    ("schedule", "schedule_id"),
    ("target", "target"),
    ("timing", "timing"),
    ("next", "next_at_ms"),
    ("published", "published_count"),
    ("skipped", "skipped_count"),
    ("blocked", "blocked"),
)

_timing = options(
    click.option(
        "--delay",
        "delay_ms",
        type=Milliseconds(0, _NUMBER_MAX),
        default=0,
        help="Time until the first occurrence, such as 10m. Default: 0.",
    ),
    click.option(
        "--period",
        "period_ms",
        type=Milliseconds(0, _NUMBER_MAX),
        help="Time between occurrences. Default: publish once.",
    ),
    click.option(
        "--repeat",
        type=click.IntRange(0, _NUMBER_MAX),
        help="With --period, how many occurrences follow the first. Default: no limit.",
    ),
    option.text(
        "--cron",
        metavar="EXPRESSION",
        help="Begin at every time that matches, such as '0 9 * * MON-FRI'.",
    ),
    option.text("--time-zone", help="IANA time zone of --cron. Default: UTC."),
    click.option(
        "--catch-up",
        "catch_up_ms",
        type=Milliseconds(0, _NUMBER_MAX),
        help="Skip occurrences that are later than this, except the latest."
        " Default: 1d, but a schedule that ends skips none.",
    ),
)
_record = options(
    click.option("--key", help="Key of the record. Default: none."),
    pairs_option("--header", "headers", help=f"Add a header to the record. {typed_pairs.HELP}"),
    option.text("--subject", help="Subject, used by subscription filters."),
    click.option("--priority", type=click.IntRange(0, 9), default=0, help="Priority. Default: 0."),
    lifetime_option(
        "--ttl",
        "ttl_ms",
        type=Milliseconds(1, _NUMBER_MAX),
        help="Time to live of each occurrence.",
    ),
)


@click.group("schedule", cls=CommandGroup)
def command() -> None:
    """Publish a record later or repeatedly."""


@command.command("create")
@click.argument("value")
@click.option("--topic", shell_complete=complete_topic, help="Publish to this topic.")
@click.option("--queue", shell_complete=complete_queue, help="Publish to this queue.")
@click.option("--id", "schedule_id", help="Name the schedule, so that a repeat changes nothing.")
@namespace_option
@_timing
@_record
def create(value: str, key: str | None, **given: Any) -> None:
    """Create a schedule that publishes VALUE. With `-`, the value is all of standard input."""
    if (given["topic"] is None) == (given["queue"] is None):
        raise click.UsageError("give exactly one of --topic and --queue")
    if given["repeat"] and given["period_ms"] is None:
        raise click.UsageError("--repeat needs --period")
    if given["schedule_id"] == "":
        raise click.UsageError("--id is empty")
    if given["namespace"] == "default":
        given["namespace"] = ""  # A topic's full name may choose another one.
    given["headers"] = typed_pairs.parse_typed_pairs(given["headers"], option="--header")
    given["key"] = None if key is None else os.fsencode(key)
    data = sys.stdin.buffer.read(_INPUT_BYTES_MAX) if value == "-" else os.fsencode(value)
    created = change(lambda client: client.schedules.create_schedule(data, **given))
    output = current_output()
    shown = _shown(created.schedule, output)
    if output.form == "table":
        shown = {name: shown[name] for _, name in _COLUMNS[:5]}
    output.one(shown | {"already_existed": created.already_existed})


@command.command("list")
@listed_namespace_option
@option.text("--prefix", help="List only ids with this prefix.")
@option.text("--topic", shell_complete=complete_topic, help="List only this topic's.")
@option.text("--queue", shell_complete=complete_queue, help="List only this queue's.")
@option.flag("--blocked", "only_blocked", help="List only blocked schedules.")
def list_schedules(**given: Any) -> None:
    """List the schedules that have not finished."""
    output = current_output()
    found = run(lambda client: client.schedules.list_schedules(**given))
    output.items([_shown(one, output) for one in found], _COLUMNS)


@command.command("cancel")
@click.argument("schedule_id", metavar="ID", shell_complete=complete_schedule)
@namespace_option
@option.flag("--if-exists", help="Succeed if there is no such schedule.")
def cancel(schedule_id: str, namespace: str, if_exists: bool) -> None:
    """End a schedule. The records that it has published stay."""
    existed = change(
        lambda client: client.schedules.cancel_schedule(schedule_id, namespace=namespace)
    )
    if not existed and not if_exists:
        text = f"namespace {namespace} has no unfinished schedule {schedule_id!r}"
        raise failures.CommandFailed("SCHEDULE_NOT_FOUND", text)
    current_output().one({"schedule_id": schedule_id, "existed": existed})


def _shown(info: pb.ScheduleInfo, output: Output) -> dict[str, Any]:
    row = as_dict(info)
    if output.form == "table":
        topic = info.topic.partition("/")[2]
        row["target"] = f"queue {info.queue}" if info.queue else f"topic {topic}"
        row["timing"] = _in_words(info.timing)
        row["blocked"] = info.blocked.message
    return row


def _in_words(timing: pb.ScheduleTiming) -> str:
    parts = []
    if timing.cron:
        parts.append(f"{timing.cron} {timing.time_zone or 'UTC'}")
    if timing.delay_ms:
        parts.append(f"after {shown_duration(timing.delay_ms, is_exact=True)}")
    if timing.repeat or timing.endless:
        parts.append(f"every {shown_duration(timing.period_ms, is_exact=True)}")
    if timing.repeat:
        parts.append(f"{timing.repeat + 1} times")
    return ", ".join(parts) or "once"
