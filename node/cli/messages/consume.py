"""Implements `quorumq consume`, which prints each record or runs a command for it."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass, field
from typing import Any

import click

from cluster.tasks import TaskGroup
from node.cli.framework import failures, option
from node.cli.framework.numbers import Seconds, limit_option
from node.cli.framework.session import change, current_settings, failed
from node.cli.messages.read import VALUE, Printer
from node.cli.messages.record_process import execute, may_overflow_arguments
from node.cli.resources.subscriptions import queue_or_subscription_arguments
from quorumq import Client, ConsumedRecord, Consumer, QuorumqError
from quorumq.errors import FeatureNotEnabled, from_message
from quorumq.v1 import admin_pb2 as pb

RETRY = 75  # EX_TEMPFAIL of sysexits.h
_CANNOT_EXECUTE = 126  # A shell also returns this for "Argument list too long".
_CANNOT_RUN = (_CANNOT_EXECUTE, 127)  # 127 means "command not found".
_SIGNALLED = range(129, 193)  # A shell reports signal N as 128 + N.
_RECORDS_AT_ONCE = 500
_STUCK_S = 30.0  # This exceeds the 20 s after which a consumer leaves a node that hangs.
_PROCESSING_MS_MAX = 7 * 86_400_000  # In effect no limit. A command can use timeout(1).


@click.command("consume")
@queue_or_subscription_arguments
@option.choice(
    "--ack",
    among=["auto", "none"],
    help="auto: acknowledge each printed record. none: release all records on exit.",
)
@click.option(
    "--exec", "shell_command", metavar="COMMAND", help="Shell command to run for each record."
)
@limit_option(
    "--concurrency",
    most=1_000,
    default=1,
    help="Maximum number of concurrent commands. Records with the same key run one at a time.",
)
@option.positive("--count", help="Exit after this many records.")
@click.option(
    "--idle",
    "idle_s",
    type=Seconds(0, min_open=True),
    help="Exit after this long without a record, in seconds or with a unit. Fails if"
    " undelivered records may remain.",
)
@option.with_default(
    "--priority",
    type=click.IntRange(0, 9),
    default=0,
    help="Queues deliver to the highest-priority consumers that have capacity.",
)
@option.text("--name", help="Consumer name shown by `quorumq session list`.")
@option.text(
    "--selector",
    metavar="CONDITION",
    help="Receive only the records of a queue that match this SQL-92 condition on headers, such as"
    " \"region = 'eu'\". The others stay for other consumers.",
)
@click.option(
    "--discard-on",
    "discard_codes",
    type=click.IntRange(1, 125),
    multiple=True,
    metavar="CODE",
    help="With --exec, discard the record if the command exits with this code. Repeatable.",
)
@option.flag("--value", "value_only", help="Print only the values, one per line.")
def command(
    topic: str,
    subscription: str,
    ack: str,
    shell_command: str | None,
    concurrency: int,
    count: int | None,
    idle_s: float | None,
    discard_codes: tuple[int, ...],
    value_only: bool,
    **consumer_options: Any,
) -> None:
    """Consume records from a subscription until interrupted.

    Without --exec, records are printed in the format of `quorumq read`.

    With --exec, a shell runs COMMAND for each record, with the value on standard input. The
    environment contains QUORUMQ_TOPIC, QUORUMQ_PARTITION, QUORUMQ_OFFSET, QUORUMQ_DELIVERY_COUNT,
    QUORUMQ_FAILED_ATTEMPTS and QUORUMQ_TOMBSTONE (1 or 0). A key is in the file named by
    QUORUMQ_KEY_FILE, and also in QUORUMQ_KEY unless it is too large or contains a NUL byte.

    Exit code 0 acknowledges the record. Code 75 or termination by a signal schedules a retry. Codes
    126 and 127 (cannot execute) stop the consumer, but 126 is retried for records above 16 KiB. Any
    other code dead-letters the record, which a queue without a dead-letter target keeps. On a
    stream subscription without a dead-letter topic it stops the consumer, as 126 does on any.

    Unsettled records are released on exit, which does not count as a failed attempt. The exception
    is a subscription with count_every_delivery, such as a named queue. There it counts for the
    records that were printed or passed to a command. Nothing is fetched beyond --count.
    """
    _check_exec(shell_command, ack, discard_codes)
    settings = current_settings()

    async def work(client: Client) -> None:
        # With --exec, prefetched records would wait here while other consumers are idle.
        window = concurrency if shell_command is not None else 1_000
        consumer = client.consumer(
            topic,
            subscription,
            window_records=min(window, count or window),
            max_processing_ms=_PROCESSING_MS_MAX,
            timeout_ms=int(settings.timeout_s * 1000),
            **consumer_options,
        )
        async with consumer:
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, consumer.stop)
            idle = IdleWatch(client, consumer, idle_s=idle_s, timeout_s=settings.timeout_s)
            if shell_command is not None:
                await Commands(consumer, shell_command, count, idle, discard_codes).run(concurrency)
            else:
                printer = Printer(VALUE if value_only else settings.output)
                try:
                    await _print(
                        client, consumer, printer, acks=ack == "auto", count=count, idle=idle
                    )
                finally:
                    printer.end()

    change(work)


def _check_exec(shell_command: str | None, ack: str, discard_codes: tuple[int, ...]) -> None:
    if shell_command is None and discard_codes:
        raise click.UsageError("--discard-on needs --exec")
    if shell_command is not None and ack == "none":
        raise click.UsageError("with --exec the exit code settles the record: there is no --ack")
    if shell_command is not None and not shell_command.strip():
        # It would acknowledge every record.
        raise click.UsageError("--exec is empty")


@dataclass(eq=False)
class IdleWatch:
    """Decides when an idle consumer stops. If `idle_s` is None, it never does."""

    client: Client
    consumer: Consumer
    idle_s: float | None
    timeout_s: float
    _stuck_s: float = 0.0  # how long records have waited while none arrived

    def record_came(self) -> None:
        self._stuck_s = 0.0

    async def confirm_idle(self) -> bool:
        """Asks the cluster why no record has arrived for `idle_s`, and returns whether to stop.

        It returns False while records wait, because the node of this consumer may hang. Raises
        CommandFailed if that lasts, or if a partition does not answer.
        """
        await self.settle()
        topic = self.consumer.topic
        subscription = self.consumer.subscription
        described = await self.client.admin.describe_subscription(topic, subscription)
        silent = [row for row in described.partitions if row.HasField("error")]
        if silent:
            error = from_message(silent[0].error)
            text = (
                f"no record came, but {len(silent)} of {len(described.partitions)} partitions of"
                f" {topic} do not answer, and may have some: {error.message}"
            )
            raise failures.CommandFailed(error.reason, text, exit_code=failures.UNAVAILABLE)
        # Where others hold records, the rest may have to wait for them.
        waiting = sum(
            max(0, row.backlog_records - row.delayed_records)
            for row in described.partitions
            if not row.leased_records
        )
        if not waiting or described.subscription.config.kind != pb.SUBSCRIPTION_KIND_QUEUE:
            return True
        if self.consumer.selector:
            unleased = [row.partition for row in described.partitions if not row.leased_records]
            if not await self._has_selected_record(unleased):
                return True
        self._stuck_s += self.idle_s or 0.0
        if self._stuck_s > _STUCK_S:
            count = "selected" if self.consumer.selector else waiting
            text = f"{count} records of {topic} wait for {subscription}, but none of them came"
            raise failures.CommandFailed("TIMEOUT", text)
        return False

    async def _has_selected_record(self, partitions: list[int]) -> bool:
        """The backlog also counts the records that are left for other consumers."""
        consumer = self.consumer
        for partition in partitions:
            async for _ in self.client.admin.browse_records(
                consumer.topic,
                consumer.subscription,
                partition=partition,
                states=[pb.RECORD_STATE_WAITING],
                selector=consumer.selector,
            ):
                return True
        return False

    async def settle(self) -> None:
        """Waits until the nodes have confirmed all settlements. Raises CommandFailed."""
        try:
            async with asyncio.timeout(self.timeout_s):
                await self.consumer.flush()
        except TimeoutError:
            await self.consumer.close(timeout_ms=0)  # A normal close would wait again.
            text = "the last records are done, but no node has confirmed it: they may come again"
            raise failures.CommandFailed("OUTCOME_UNKNOWN", text) from None


async def _print(
    client: Client,
    consumer: Consumer,
    printer: Printer,
    *,
    acks: bool,
    count: int | None,
    idle: IdleWatch,
) -> None:
    timeout_ms = None if idle.idle_s is None else int(idle.idle_s * 1000)
    left = count
    while left is None or left > 0:
        try:
            most = _RECORDS_AT_ONCE if left is None else min(left, _RECORDS_AT_ONCE)
            records = await consumer.getmany(most, timeout_ms=timeout_ms)
        except QuorumqError as error:
            _report(consumer, error)
            continue
        if not records:
            if consumer.stopped or await idle.confirm_idle():
                break
            continue
        idle.record_came()
        await printer.learn_key_hash(client, records)
        try:
            printer.print(records)
        except OSError:  # The output has gone, as after `| head`.
            for record in records:
                record.held.release_unseen(record)
            raise
        left = None if left is None else left - len(records)
        if acks:
            _expect_only(consumer, left)
            for record in records:
                record.ack()
    await idle.settle()


def _expect_only(consumer: Consumer, unsettled: int | None) -> None:
    """Shrinks the consumer's window to the records that --count still allows.

    Call it before a settlement, which would otherwise make room for a record beyond --count.
    """
    if unsettled == 0:
        consumer.stop()
    elif unsettled is not None:
        consumer.limit_window(unsettled)


def _report(consumer: Consumer, error: QuorumqError) -> None:
    """Prints an error of one record or partition. Raises one that has ended the consumer."""
    if consumer.failure is not None:
        raise error
    trouble = failed(error, changes=False)
    failures.tell(trouble.reason, trouble.message)


@dataclass(eq=False)
class Commands:
    """Runs a shell command for each record, and settles the record by the exit code."""

    consumer: Consumer
    command: str
    count: int | None
    idle: IdleWatch
    discard_codes: tuple[int, ...] = ()
    _started_count: int = 0
    _running_count: int = 0
    _changed: asyncio.Event = field(default_factory=asyncio.Event)  # A command began or ended.
    _failure: failures.CommandFailed | None = None

    async def run(self, concurrency: int) -> None:
        """Raises CommandFailed where the command can not be run."""
        async with TaskGroup("commands") as tasks:
            tasks.start(self._stop_when_idle(), name="idle")
            await self.consumer.run(self._handle, concurrency=concurrency, on_error=self._on_error)
            tasks.cancel()
        if self._failure is not None:
            raise self._failure
        await self.idle.settle()

    async def _handle(self, record: ConsumedRecord) -> None:
        self._started_count += 1
        if self._started_count == self.count:
            self.consumer.stop()
        self._running_count += 1
        self._changed.set()
        try:
            exit_code = await execute(self.command, record)
            may_be_too_large = exit_code == _CANNOT_EXECUTE and may_overflow_arguments(record)
        except OSError as error:  # this machine's trouble, not the record's
            text = f"no process can be started for {self.command!r}: {error}"
            self._release_and_fail(record, "NOT_STARTED", text)
            return
        finally:
            self._running_count -= 1
            self._changed.set()
            if self.count is not None:
                _expect_only(self.consumer, self.count - self._started_count + self._running_count)
        is_temporary = exit_code == RETRY or exit_code < 0 or exit_code in _SIGNALLED
        # Only failures are settled here. After exit code 0, `Consumer.run` acknowledges the record.
        if may_be_too_large and record.held.lease_id:  # Only the records of a queue have a lease.
            # Stopping would let this record stop every consumer that receives it.
            failures.warn(
                f"the command exited with {exit_code} at {record.partition}:{record.offset},"
                " which may be too large to pass as an argument; this counts as a failed attempt"
            )
            record.retry(reason=f"exit code {exit_code}")
        elif exit_code in _CANNOT_RUN:
            text = f"the shell can not run {self.command!r}: exit code {exit_code}"
            if may_be_too_large:
                text += (
                    f". Record {record.partition}:{record.offset} may be too large to pass as an"
                    " argument; read the value from standard input instead"
                )
            self._release_and_fail(record, "USAGE", text)
        elif is_temporary and exit_code not in self.discard_codes:
            record.retry(reason=f"exit code {exit_code}")
        elif exit_code:
            try:
                await self._give_up(record, exit_code)
            except FeatureNotEnabled as error:  # A stream would retry the record for ever.
                text = (
                    f"the command ended with {exit_code} at {record.partition}:{record.offset}, and"
                    f" {error.message}. Exit code {RETRY} tries it again"
                )
                self._release_and_fail(record, error.reason, text)

    async def _give_up(self, record: ConsumedRecord, exit_code: int) -> None:
        """Warns of a dead letter, because a mere bug in the command also leads here."""
        if exit_code in self.discard_codes:
            record.discard()
            return
        if not record.held.lease_id and not await self._has_dead_letter_topic():
            raise FeatureNotEnabled("the stream subscription has no dead-letter topic")
        record.dead_letter(reason=f"exit code {exit_code}")
        failures.warn(
            f"the command ended with {exit_code} at {record.partition}:{record.offset}, so the"
            " record becomes a dead letter; see `quorumq dlq`"
        )

    async def _has_dead_letter_topic(self) -> bool:
        consumer = self.consumer
        infos = await self.idle.client.admin.list_subscriptions(consumer.topic)
        own = (info.config for info in infos if info.name == consumer.subscription)
        return any(config.dead_letter_topic for config in own)

    def _release_and_fail(self, record: ConsumedRecord, reason: str, message: str) -> None:
        record.held.release_unseen(record)  # In a queue, the command has not run.
        self._failure = self._failure or failures.CommandFailed(reason, message)
        self.consumer.stop()

    def _on_error(self, record: ConsumedRecord | None, error: Exception) -> None:
        if isinstance(error, QuorumqError):
            _report(self.consumer, error)
        else:
            failures.tell(type(error).__name__, str(error))

    async def _stop_when_idle(self) -> None:
        while self.idle.idle_s is not None:
            self._changed.clear()
            try:
                async with asyncio.timeout(None if self._running_count else self.idle.idle_s):
                    await self._changed.wait()
                self.idle.record_came()
            except TimeoutError:
                if await self._confirm_end():
                    self.consumer.stop()
                    return

    async def _confirm_end(self) -> bool:
        try:
            return await self.idle.confirm_idle() and not self._running_count
        except QuorumqError as error:
            self._failure = failed(error, changes=False)
        except failures.CommandFailed as failure:
            self._failure = failure
        return True
