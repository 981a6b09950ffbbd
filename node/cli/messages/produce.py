"""`quorumq produce`: each line of a file or of standard input becomes a record."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import click

from cluster.tasks import TaskGroup
from node.cli.completion import complete_topic
from node.cli.framework import failures, option, session
from node.cli.framework.numbers import FiniteRange, Milliseconds, lifetime_option
from node.cli.framework.output import shown_bytes
from node.cli.messages.key_partitions import KeyPartitions
from node.cli.messages.lines import encoding_option, lines
from node.cli.messages.produce_input import (
    JsonLineSender,
    ProduceSettings,
    TextLineSender,
    parse_separator,
)
from quorumq import Client, Producer, RecordFuture, RecordOptions
from quorumq.batching import Batch
from quorumq.errors import BufferFull, QuorumqError, from_message
from quorumq.v1.records_pb2 import FEATURE_DEDUP_ID

_READY_EVERY = 256  # records; lets answers be read and waits for room in the buffer
_PROGRESS_S = 0.5
_LAST_ANSWERS_S = 1.0  # After a failure, batches in flight get this long to be acknowledged.
_AHEAD_S = 0.002  # how far ahead of its rate a producer may be: timers are not exact

# See ReadAhead.
BYTES_MIN = 512 << 10
_RECENT_S = 2.0
_RECORD_OVERHEAD_BYTES = 16


class _BatchStart(NamedTuple):
    records_before: int
    line_number: int


class Sent:
    """Tracks which of the sent lines are stored. A batch is stored entirely or not at all."""

    def __init__(self) -> None:
        self.records = 0
        self.value_bytes = 0
        self.duplicates = 0
        self.line_number = 1  # This is the next line. Blank JSON lines are not records.
        self._unconfirmed: dict[Batch, _BatchStart] = {}  # in flight, or failed
        self.failure: QuorumqError | None = None  # The error of the first failed batch.
        self._failed = asyncio.Event()

    def add(self, batch: Batch, value_bytes: int) -> None:
        if batch.count == 1:  # it begins with this line
            self._unconfirmed[batch] = _BatchStart(self.records, self.line_number)
            batch.waiters.append(partial(self._resolved, batch))
        self.records += 1
        self.line_number += 1
        self.value_bytes += value_bytes

    def _resolved(self, batch: Batch) -> None:
        error = batch.first_error()
        if error is None:
            del self._unconfirmed[batch]
            if batch.features & (1 << FEATURE_DEDUP_ID):
                results = (RecordFuture(batch, index).result() for index in range(batch.count))
                self.duplicates += sum(result.duplicate for result in results)
        elif self.failure is None:
            self.failure = error
            self._failed.set()

    async def fail(self) -> None:
        """Raises `failure` as soon as there is one."""
        await self._failed.wait()
        assert self.failure is not None
        raise self.failure

    def ended_by(self, error: QuorumqError | failures.CommandFailed) -> failures.CommandFailed:
        """Returns the failure with the line at which to continue. No batch may be in flight."""
        error = self.failure or error
        failure = session.failed(error, changes=True) if isinstance(error, QuorumqError) else error
        missing = {
            batch: start for batch, start in self._unconfirmed.items() if not batch.is_stored
        }
        unsent = _BatchStart(self.records, self.line_number)
        stored_before, line_number = min(missing.values(), default=unsent)
        stored_after = self.records - stored_before - sum(batch.count for batch in missing)
        in_doubt = 0
        for batch in missing:
            batch_error = batch.first_error()
            if batch_error is not None and not batch_error.outcome_known:
                in_doubt += batch.count
        text = f"line {line_number}: {failure.message}; {stored_before} before it are stored"
        if stored_after:
            text += f", and {stored_after} behind it"
        if in_doubt:
            text += f"; {in_doubt} more may be stored"
        code = failure.exit_code
        if code in (failures.UNAVAILABLE, failures.OUTCOME_UNKNOWN):
            # To do all of it again would store some lines twice.
            is_partly_done = stored_before or stored_after or in_doubt
            code = failures.OUTCOME_UNKNOWN if is_partly_done else failures.UNAVAILABLE
        return failures.CommandFailed(failure.reason, text, exit_code=code)


_input = session.options(
    option.choice(
        "--input",
        "input_format",
        among=["text", "raw", "jsonl"],
        help="text: remove line endings and byte order marks. raw: split at LF and keep all other"
        " bytes. jsonl: records as printed by `quorumq read -o jsonl`.",
    ),
    encoding_option,
    option.flag(
        "--keep-partitions",
        help="With --input jsonl, use each record's partition field even if it has a key.",
    ),
    option.flag(
        "--drop-reserved-headers",
        help="With --input jsonl, omit the quorumq-* headers of dead letters instead of failing.",
    ),
    option.flag(
        "--drop-protocol-data",
        help="With --input jsonl, omit what only a record's own protocol can show, such as AMQP's"
        " nested headers. This allows changing the key and headers of an AMQP message.",
    ),
)
_delivery = session.options(
    option.text(
        "--subject", help="Dot-separated subject for all records, used by subscription filters."
    ),
    option.with_default(
        "--priority",
        type=click.IntRange(0, 9),
        default=0,
        help="Queues deliver records of a higher priority first.",
    ),
    click.option(
        "--delay-ms",
        "--delay",
        type=Milliseconds(0),
        help="Delay before queues deliver each record, in milliseconds or with a unit (30s).",
    ),
    lifetime_option(
        "--ttl-ms",
        "--ttl",
        type=Milliseconds(1),
        help="Time to live, such as 1h. Queues do not deliver expired records.",
    ),
)


@click.command("produce")
@click.argument("topic", shell_complete=complete_topic)
@click.argument("file", default="-", type=click.Path(allow_dash=True, readable=False))
@_input
@click.option("--key", help="Key of all records. Default: none.")
@click.option(
    "--key-separator",
    metavar="TEXT",
    help="Split each line into key and value at the first occurrence of TEXT. Accepts escapes"
    " such as \\t and \\x1f.",
)
@option.flag(
    "--tombstones",
    help="Take each line as a key, and send it without a value. This deletes the key from a"
    " compacted topic.",
)
@session.pairs_option("--header", "headers", help="Add a header to all records. Can be repeated.")
@_delivery
@option.non_negative("--partition", help="Partition of all records. Default: chosen by the key.")
@click.option(
    "--rate",
    type=FiniteRange(min=0, min_open=True),
    help="Send at most this many records per second.",
)
@click.option(
    "--compression", type=click.Choice(["zstd"]), help="Compression of the batches. Default: none."
)
@click.option(
    "--progress/--no-progress", default=None, help="Show the progress. Default: only on a terminal."
)
def command(
    topic: str,
    file: str,
    key: str | None,
    key_separator: str | None,
    headers: tuple[str, ...],
    progress: bool | None,
    **given: Any,
) -> None:
    """Produce each line of FILE, or of standard input, as a record of TOPIC.

    Each line is stored once and in order within its partition, even after retries. The command
    prints a summary when all lines are acknowledged. It stops at the first line that cannot be
    stored, and reports that line and the number of stored lines.

    With --input jsonl, options override the fields of each record, and --header adds headers.
    """
    delivery = RecordOptions(
        **{name: given.pop(name) for name in ("subject", "priority", "delay_ms", "ttl_ms")}
    )
    # --delay-ms 0 has an effect only on JSON records, whose delivery time it clears.
    has_options = any(delivery) or given["input_format"] == "jsonl"
    settings = ProduceSettings(
        key=None if key is None else os.fsencode(key),
        key_separator=None if key_separator is None else parse_separator(key_separator),
        headers=session.parse_pairs(headers, option="--header"),
        options=delivery if has_options else None,
        shows_progress=sys.stderr.isatty() if progress is None else progress,
        **given,
    )
    timeout_ms = int(session.current_settings().timeout_s * 1000)

    sent, seconds = session.change(
        lambda client: _produce(client, topic, file, settings, timeout_ms)
    )
    shown = {
        "topic": topic,
        "records": sent.records,
        "bytes": sent.value_bytes,
        "seconds": round(seconds, 3),
        "records_per_s": round(sent.records / max(seconds, 0.001)),
    }
    session.current_output().one(shown)


async def _produce(
    client: Client, topic: str, file: str, settings: ProduceSettings, timeout_ms: int
) -> tuple[Sent, float]:
    """Returns what was sent and the elapsed time in seconds."""
    began = time.monotonic()
    producer = client.producer(
        topic,
        compression=settings.compression,
        delivery_timeout_ms=timeout_ms,
        open_timeout_ms=timeout_ms,
    )
    try:
        if settings.input_format == "jsonl":
            (metadata,) = (await client.admin.metadata(topic)).topics
            if metadata.HasField("error"):
                raise from_message(metadata.error)
            settings = replace(settings, topic_partitions=len(metadata.partitions))
        await producer.start()
    except QuorumqError as error:
        failure = session.failed(error, changes=False)
        failure.message += "; no line was sent"
        raise failure from error
    async with producer:
        keys = KeyPartitions(client, topic)
        return await produce_lines(producer, file, settings, keys), time.monotonic() - began


async def produce_lines(
    producer: Producer, file: str, settings: ProduceSettings, keys: KeyPartitions
) -> Sent:
    """Sends all lines, and waits until they are stored. Raises CommandFailed."""
    sent = Sent()
    splits_at_nul = b"\0" in (settings.key_separator or b"")
    given = lines(file, settings.input_format, settings.encoding, allows_nul=splits_at_nul)
    try:
        async with TaskGroup("produce") as tasks:
            tasks.start(sent.fail(), name="failures")  # It also interrupts a wait for input.
            await _send(producer, given, settings, keys, sent)
            await producer.flush()
            tasks.cancel()
    except (QuorumqError, failures.CommandFailed) as error:
        with contextlib.suppress(QuorumqError, TimeoutError):
            async with asyncio.timeout(None if sent.failure is None else _LAST_ANSWERS_S):
                await producer.flush()
        producer.abort()
        raise sent.ended_by(error) from error
    if sent.duplicates:
        failures.warn(
            f"{sent.duplicates} of {sent.records} records had a dedup_id that was already stored,"
            " and were not stored again"
        )
    return sent


async def _send(
    producer: Producer,
    given: AsyncIterator[bytes],
    settings: ProduceSettings,
    keys: KeyPartitions,
    sent: Sent,
) -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    shown_at = 0.0
    is_jsonl = settings.input_format == "jsonl"
    send = (JsonLineSender if is_jsonl else TextLineSender)(producer, settings, keys).send
    read_ahead = ReadAhead()
    async for line in given:
        if is_jsonl and not line.strip():
            sent.line_number += 1
            continue
        if settings.rate is not None:
            ahead_s = began + sent.records / settings.rate - loop.time()
            if ahead_s > _AHEAD_S:
                await asyncio.sleep(ahead_s)
        if sent.records % _READY_EVERY == 0:
            await producer.ready()
        while True:
            try:
                future, value_bytes = await send(line, sent.line_number)
                break
            except BufferFull:
                await producer.ready()
            except (ValueError, TypeError) as error:
                raise failures.bad_input(str(error)) from error
        sent.add(future.batch, value_bytes)
        read_ahead.add(future.batch, value_bytes)
        if read_ahead.is_full:
            await read_ahead.wait_for_room()
        if settings.shows_progress and loop.time() - shown_at >= _PROGRESS_S:
            shown_at = loop.time()
            _progress(sent, shown_at - began)
    if settings.shows_progress:
        _progress(sent, loop.time() - began)
        print(file=sys.stderr)


def _progress(sent: Sent, seconds: float) -> None:
    rate = sent.records / max(seconds, 0.001)
    text = f"{sent.records:,} records, {shown_bytes(sent.value_bytes)}, {rate:,.0f} a second"
    print(f"\r{text:<60}", end="", file=sys.stderr, flush=True)


class ReadAhead:
    """Allows BYTES_MIN of pending records, plus as much as was answered in the last two seconds.

    A record's timeout starts when it is buffered. Filling the producer's whole buffer at once
    would therefore time out against a slow cluster or a quota, although the transfer progresses.
    """

    def __init__(self) -> None:
        self._pending: dict[Batch, int] = {}  # The size of each unanswered batch.
        self._answered: deque[tuple[float, int]] = deque()  # The time and size of recent answers.
        self._room_bytes = BYTES_MIN
        self._changed = asyncio.Event()
        self._time = asyncio.get_running_loop().time

    @property
    def is_full(self) -> bool:
        return self._room_bytes <= 0 and bool(self._pending)

    def add(self, batch: Batch, value_bytes: int) -> None:
        size = value_bytes + _RECORD_OVERHEAD_BYTES
        if batch not in self._pending:
            self._pending[batch] = 0
            batch.waiters.append(partial(self._resolved, batch))
        self._pending[batch] += size
        self._room_bytes -= size

    async def wait_for_room(self) -> None:
        while self.is_full:
            self._changed.clear()
            await self._changed.wait()

    def _resolved(self, batch: Batch) -> None:
        size = self._pending.pop(batch)
        now = self._time()
        self._answered.append((now, size))
        self._room_bytes += 2 * size  # It is no longer pending, and counts as answered.
        while self._answered[0][0] < now - _RECENT_S:
            self._room_bytes -= self._answered.popleft()[1]
        self._changed.set()
