"""`quorumq read`: prints the records of a topic without a subscription."""

from __future__ import annotations

import json
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Any

import click

from node.base.config.values import ValueRefused, parse_duration_ms
from node.base.filters.cel import RecordFilter
from node.base.key_hash_text import KEY_HASH_NAMES
from node.cli.completion import complete_topic
from node.cli.framework import failures, option
from node.cli.framework.output import ItemPrinter, json_line, record_dict, shown
from node.cli.framework.session import current_settings, failed, run
from node.cli.messages.key_partitions import with_chosen_hash
from node.cli.messages.merged_reader import MergedReader, read_by_time, warn_of_transactions
from node.cli.messages.search import SCAN_RECORDS, TopicSearch, parse_filter, parse_offsets
from quorumq import Client, ConsumedRecord, Reader, Record, Start, Time
from quorumq.errors import Corrupt, RecordTooLarge
from quorumq.v1.admin_pb2 import KEY_HASH_QUORUMQ, KEY_HASH_UNSPECIFIED, KeyHash

_BODY_BYTES_MAX = 256 << 10
_ID_HEADERS = ("message-id", "JMSMessageID")


def parse_start(ctx: click.Context, param: click.Parameter, value: str) -> Start:
    """Raises click.BadParameter."""
    match value:
        case "earliest":
            return "earliest"
        case "latest":
            return "latest"
    if value.isdecimal():
        return int(value)
    # A unit is required, because -10 could also mean the last ten records.
    if value.startswith(("-", "now-")) and value[-1].isalpha():
        try:
            age_ms = parse_duration_ms(0)(value.partition("-")[2])
        except ValueRefused as error:
            raise click.BadParameter(str(error)) from None
        return Time(max(0, int(time.time() * 1000) - age_ms))
    try:
        moment = datetime.fromisoformat(value).timestamp()
    except ValueError:
        raise click.BadParameter(
            f"{value!r} is none of: earliest, latest, an offset, a time such as -1h,"
            " 2026-01-31T12:00 (local) or 2026-01-31T12:00Z"
        ) from None
    if moment < 0:
        raise click.BadParameter(f"{value!r} is before 1970")
    return Time(int(moment * 1000))


@contextmanager
def one_start_for_all(partitions: Sequence[int]) -> Iterator[None]:
    """Adds advice to OFFSET_OUT_OF_RANGE, because an offset that suits one partition may be beyond
    the end of another."""
    try:
        yield
    except failures.CommandFailed as error:
        if partitions or error.reason != "OFFSET_OUT_OF_RANGE":
            raise
        hint = "If the topic has several partitions, choose one with --partition"
        raise failures.CommandFailed(error.reason, f"{error.message}. {hint}") from error


partitions_option = partial(
    click.option, "--partition", "partitions", type=click.IntRange(0), multiple=True
)
start_option = partial(
    click.option,
    "--from",
    "start",
    callback=parse_start,
    show_default=True,
    metavar="START",
    help="Start position: earliest, latest, an offset, an ISO 8601 time, or a relative time"
    " such as -1h.",
)


@click.command("read")
@click.argument("topic", shell_complete=complete_topic)
@start_option(default="earliest")
@partitions_option(help="Read only this partition. Can be repeated.")
@click.option(
    "--offsets",
    callback=parse_offsets,
    metavar="PAIRS",
    help="Continue at these partitions and offsets, such as 0:17,1:4. It replaces --from and"
    " --partition.",
)
@click.option(
    "--filter",
    "wanted",
    callback=parse_filter,
    metavar="EXPRESSION",
    help="Print only records that match this condition on the key, the headers or a JSON body,"
    " such as body.customer.id == 7.",
)
@option.positive(
    "--scan-max",
    help=f"With --filter, stop after examining this many records. Default: {SCAN_RECORDS:,},"
    " or no limit with --follow.",
)
@option.flag("--follow", help="Wait for new records at the end.")
@option.positive("--count", help="Exit after this many records.")
@option.flag(
    "--by-created", help="Compare the start time with producer timestamps instead of append times."
)
@option.flag("--value", "value_only", help="Print only the values, one per line.")
def command(
    topic: str,
    partitions: tuple[int, ...],
    offsets: dict[int, int] | None,
    wanted: RecordFilter | None,
    scan_max: int | None,
    count: int | None,
    value_only: bool,
    **given: Any,
) -> None:
    """Read records from TOPIC, by default from beginning to end.

    Partitions are merged by append time. With --follow, records are printed as they arrive.

    The table format prints one line per record: partition:offset, key and value, separated by tabs.
    Unreadable records are reported on standard error and skipped, and the exit code is nonzero.
    A missing or damaged object in the remote store ends the command instead.

    A search with --filter reports on standard error where it stopped, and how to continue.
    """
    if scan_max and wanted is None:
        raise click.UsageError("--scan-max needs --filter")
    if offsets:
        given["start"] = offsets
        partitions = tuple(offsets)
    search = None
    if wanted is not None:
        search = TopicSearch(wanted, scan_max or (None if given["follow"] else SCAN_RECORDS))
    settings = current_settings()
    printer = Printer(VALUE if value_only else settings.output)

    async def work(client: Client) -> failures.CommandFailed | None:
        open_reader = partial(
            client.reader,
            topic,
            **given,
            timeout_ms=int(settings.timeout_s * 1000),
        )
        whole = open_reader(partitions=partitions or None)
        if given["follow"]:
            async with whole:
                return await _print_records(client, whole, printer, count, search)
        async with read_by_time(client, whole, open_reader) as reader:
            is_held_back = await warn_of_transactions(client, topic, reader.positions)
            if search is not None:
                search.is_held_back = is_held_back
            return await _print_records(client, reader, printer, count, search)

    try:
        with one_start_for_all(partitions):
            trouble = run(work)
    finally:
        printer.end()
    if search is not None:
        search.report()
    if trouble is not None:
        raise click.exceptions.Exit(trouble.exit_code)


async def _print_records(
    client: Client,
    reader: Reader | MergedReader,
    printer: Printer,
    count: int | None,
    search: TopicSearch | None,
) -> failures.CommandFailed | None:
    """Returns the failure of the last record that could not be read."""
    trouble: failures.CommandFailed | None = None
    left = count
    if search is not None:
        search.begin(reader.positions)
    batches = reader.batches()
    while left is None or left > 0:
        try:
            batch = await anext(batches, None)
        except (Corrupt, RecordTooLarge) as error:
            trouble = failed(error, changes=False)
            failures.tell(trouble.reason, trouble.message)
            batches = reader.batches()  # This continues after the unreadable record.
            continue
        if batch is None:
            break
        records = batch.records()[:left] if search is None else search.matches(batch, left)
        await printer.learn_key_hash(client, records)
        printer.print(records)
        left = None if left is None else left - len(records)
        if search is not None and search.has_stopped:
            break
    return trouble


VALUE = "value"


class Printer(ItemPrinter[Record | ConsumedRecord]):
    """`form` may also be `VALUE`."""

    def __init__(self, form: str) -> None:
        super().__init__(form, _LINES.get(form, self._json_line))
        self._is_json = form not in _LINES
        self._key_hash: KeyHash = KEY_HASH_UNSPECIFIED

    async def learn_key_hash(
        self, client: Client, records: Sequence[Record | ConsumedRecord]
    ) -> None:
        """Looks up the topic's hash before the first key is printed, because a copy needs it."""
        if self._is_json and not self._key_hash and any(one.key is not None for one in records):
            metadata = await with_chosen_hash(client, records[0].topic)
            self._key_hash = metadata.key_hash

    def _json_line(self, record: Record | ConsumedRecord) -> bytes:
        fields = record_dict(record)
        if record.key is not None and self._key_hash > KEY_HASH_QUORUMQ:
            fields["key_hash"] = KEY_HASH_NAMES[self._key_hash]
        return json_line(fields).encode()


def _value_line(record: Record | ConsumedRecord) -> bytes:
    return record.value or b""


def _table_line(record: Record | ConsumedRecord) -> bytes:
    location = f"{record.partition}:{record.offset}"
    return f"{location}\t{shown(record.key)}\t{shown(readable_value(record))}".encode()


_LINES = {VALUE: _value_line, "table": _table_line}


def readable_value(record: Record | ConsumedRecord) -> bytes | str | None:
    """Returns the body of a JMS map or stream message as JSON, and any other value unchanged.

    The client library does not report the type of a JMS message. A record therefore counts as a
    map or stream if it has a JMS message id, and all of its value parses as one.
    """
    value = record.value
    is_jms = any(h.name in _ID_HEADERS and str(h.value).startswith("ID:") for h in record.headers)
    if not (is_jms and value and len(value) <= _BODY_BYTES_MAX):
        return value
    # These modules are slow to import, and most topics have no JMS messages.
    from node.protocols.activemq.openwire.errors import MalformedFrame
    from node.protocols.activemq.openwire.primitive_maps import read_body

    body = value
    with suppress(zlib.error):
        inflater = zlib.decompressobj()
        inflated = inflater.decompress(value, _BODY_BYTES_MAX)
        body = inflated if inflater.eof else value
    # Zeros alone would parse as an empty map or as nulls, but are more likely a number.
    if not any(body):
        return value
    for is_map in (True, False):
        with suppress(MalformedFrame):
            text = json.dumps(read_body(body, is_map=is_map), ensure_ascii=False, default=_hex)
            return text.encode(errors="backslashreplace").decode()
    return value


def _hex(data: bytes) -> str:
    return f"0x{data.hex()}"
