"""`quorumq exchange publish`: each line of a file or of standard input becomes a message."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import click

from cluster.tasks import TaskGroup
from node.base.field_text import enum_name
from node.cli.completion import complete_exchange
from node.cli.framework import failures, option, typed_pairs
from node.cli.framework.namespaces import namespace_option
from node.cli.framework.numbers import Milliseconds, lifetime_option
from node.cli.framework.session import change, current_output, failed, pairs_option
from node.cli.messages.lines import encoding_option, lines
from quorumq import Client, QuorumqError
from quorumq.errors import from_message
from quorumq.records import encoded_header
from quorumq.v1.errors_pb2 import Reason
from quorumq.v1.records_pb2 import Record

_BATCH_LINES = 1000
_BATCH_BYTES = 256 << 10


@click.command("publish")
@click.argument("exchange", shell_complete=complete_exchange)
@click.argument("file", default="-", type=click.Path(allow_dash=True, readable=False))
@namespace_option
@option.text("--routing-key", "subject", help="Routing key of all messages. Default: empty.")
@pairs_option("--header", "headers", help=f"Add a header to all messages. {typed_pairs.HELP}")
@click.option(
    "--priority",
    type=click.IntRange(0, 9),
    default=0,
    help="Priority in queues that have --priority-max. Default: 0.",
)
@lifetime_option("--ttl-ms", "--ttl", type=Milliseconds(1), help="Time to live, such as 30s.")
@option.flag("--mandatory", help="Exit with code 3 if a message reaches no queue.")
@option.choice(
    "--input",
    "input_format",
    among=["text", "raw"],
    help="How lines are read, as in `quorumq produce`.",
)
@encoding_option
def publish(exchange: str, file: str, namespace: str, mandatory: bool, **given: Any) -> None:
    """Publish each line of FILE, or of standard input, through EXCHANGE.

    The exchange '' routes to the queue that --routing-key names. The command prints how many
    messages each queue has stored or refused. It stops at a message that a queue refuses, unless
    that queue is exclusive and another has stored it.
    """
    input_format = given.pop("input_format")
    encoding = given.pop("encoding")
    if input_format == "raw" and encoding is not None:
        raise click.UsageError("--encoding cannot be used with --input raw")
    headers = typed_pairs.parse_typed_pairs(given.pop("headers"), option="--header")

    async def work(client: Client) -> LinePublisher:
        if exchange:  # A wrong name is reported before any input is awaited.
            await client.routing.get_exchange(exchange, namespace=namespace)
        template = Record(headers=map(encoded_header, headers), **given)
        publisher = LinePublisher(client, namespace, exchange, template)
        await publisher.run(lines(file, input_format, encoding))
        return publisher

    _report(change(work), mandatory=mandatory)


def _report(done: LinePublisher, *, mandatory: bool) -> None:
    """Prints the counts, and then warns of messages that were refused or reached no queue."""
    queues = dict(sorted(done.by_queue.items()))
    summary = {"messages": done.published, "unrouted": done.unrouted, "queues": queues}
    if done.refused_copies:
        summary["refused"] = dict(sorted(done.refused_by_queue.items()))
    current_output().one(summary)
    if done.refused_copies:
        sys.stdout.flush()
        reasons = f" ({', '.join(sorted(done.reasons))})" if done.reasons else ""
        failures.warn(f"queues refused {done.refused_copies} of the copies{reasons}")
    if done.unrouted:
        sys.stdout.flush()
        text = f"{done.unrouted} of {done.published} messages reached no queue and were discarded"
        if mandatory:
            raise failures.CommandFailed("ROUTE_NOT_FOUND", text)
        failures.warn(text)


class LinePublisher:
    """Sends one batch at a time, which keeps the order, and collects the next one meanwhile."""

    def __init__(self, client: Client, namespace: str, exchange: str, template: Record) -> None:
        self.published = 0  # Lines that are done, including the unrouted ones.
        self.unrouted = 0  # Messages that matched no queue.
        self.refused_copies = 0  # Each matching queue gets a copy, and may refuse it.
        self.by_queue: Counter[str] = Counter()  # Stored copies.
        self.refused_by_queue: Counter[str] = Counter()
        self.reasons: set[str] = set()  # Why copies were refused.
        self._routing = client.routing
        self._namespace = namespace
        self._exchange = exchange
        self._template = template
        self._batch: list[Record] = []
        self._batch_bytes = 0
        self._has_ended = False
        self._input_failure: failures.CommandFailed | None = None
        self._added = asyncio.Event()  # `_batch` has grown, or the input has ended.
        self._taken = asyncio.Event()  # `run` has emptied `_batch`.

    async def run(self, given: AsyncIterator[bytes]) -> None:
        """Raises CommandFailed with the line at which to continue."""
        async with TaskGroup("publish") as tasks:
            tasks.start(self._collect(given), name="input")
            while self._batch or not self._has_ended:
                await self._added.wait()
                self._added.clear()
                batch = self._batch
                self._batch = []
                self._batch_bytes = 0
                self._taken.set()
                if batch:
                    await self._send(batch)
        if self._input_failure is not None:
            raise self._with_line_number(self._input_failure, uncertain_lines=0)

    async def _collect(self, given: AsyncIterator[bytes]) -> None:
        """Fills `_batch`. An input error is kept until the lines before it have been sent."""
        try:
            async for line in given:
                record = Record(value=line)
                record.MergeFrom(self._template)
                size = record.ByteSize()
                while self._batch and (  # Wait for room. An empty batch takes a record of any size.
                    len(self._batch) == _BATCH_LINES or self._batch_bytes + size > _BATCH_BYTES
                ):
                    self._taken.clear()
                    await self._taken.wait()
                self._batch.append(record)
                self._batch_bytes += size
                self._added.set()
        except failures.CommandFailed as failure:
            self._input_failure = failure
        self._has_ended = True
        self._added.set()

    async def _send(self, batch: list[Record]) -> None:
        try:
            results = await self._routing.publish_many(
                self._exchange, batch, namespace=self._namespace
            )
        except QuorumqError as error:
            uncertain_lines = 0 if error.outcome_known else len(batch)
            failure = failed(error, changes=True)
            raise self._with_line_number(failure, uncertain_lines=uncertain_lines) from error
        for number, result in enumerate(results):
            if result.HasField("error"):
                refusal = failed(from_message(result.error), changes=True)
                raise self._with_line_number(refusal, uncertain_lines=len(batch) - number)
            self.published += 1
            if not result.queue_count:
                self.unrouted += 1
            self.by_queue.update(result.queues)
            self.refused_copies += result.refused_count
            for refused in result.refusals:
                self.refused_by_queue[refused.queue] += 1
                self.reasons.add(enum_name(Reason.DESCRIPTOR, refused.reason))

    def _with_line_number(
        self, failure: failures.CommandFailed, *, uncertain_lines: int
    ) -> failures.CommandFailed:
        """Adds the line at which to continue. `uncertain_lines` from there on may be stored."""
        text = f"line {self.published + 1}: {failure.message}; {self.published} before it are done"
        if uncertain_lines:
            text += (
                f", and queues may have copies of lines up to {self.published + uncertain_lines}"
            )
        code = failure.exit_code
        if code == failures.UNAVAILABLE and (self.published or uncertain_lines):
            code = failures.OUTCOME_UNKNOWN  # Repeating the command would store some lines twice.
        return failures.CommandFailed(failure.reason, text, exit_code=code)
