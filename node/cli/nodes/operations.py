"""Starts long-running operations of the cluster, and shows their progress."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from cluster.tasks import TaskGroup
from node.base.field_text import enum_name
from node.cli.framework import failures, option
from node.cli.framework.output import as_dict, shown, shown_name, shown_time
from node.cli.framework.session import change, current_output
from node.cli.nodes.transfers import describe_catch_ups
from quorumq import Client, QuorumqError
from quorumq.errors import ConnectionLost, RequestTimeout, Unavailable
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2

_SILENCE_MS_MAX = 10_000  # After this long without an answer, the command warns of an outage.
_PROGRESS_S = 5.0  # The interval between reports of the copied bytes.


wait_option = option.with_default(
    "--wait/--no-wait",
    default=True,
    help="Wait for the operation to finish. Ctrl-C stops waiting but does not cancel it.",
)


def operate(
    start: Callable[[Client], Awaitable[pb.Operation]],
    *,
    wait: bool,
    summary: Callable[[pb.Operation], str] | None = None,
) -> None:
    """Starts an operation, and with `wait` follows it to its end. --timeout applies to each
    request. Raises CommandFailed if it fails or is cancelled.

    With `summary`, the table of the operation's fields gives way to one line: the summary of a
    success, or the error of a failure.
    """

    async def work(client: Client) -> pb.Operation:
        started = await start(client)
        return await follow(client, started) if wait else started

    operation = change(work)
    if summary is None or current_output().form != "table":
        show_operation(operation)
    elif operation.state == pb.OPERATION_STATE_SUCCEEDED:
        print(summary(operation))
    elif operation.state != pb.OPERATION_STATE_FAILED:
        show_operation(operation)
    if operation.state == pb.OPERATION_STATE_FAILED:
        reason = errors_pb2.Reason.Name(operation.error.reason).removeprefix("REASON_")
        raise failures.CommandFailed(reason, operation.error.message)
    if operation.state == pb.OPERATION_STATE_CANCELLED:
        raise failures.CommandFailed("CANCELLED", "another request ended the operation")


async def follow(client: Client, started: pb.Operation) -> pb.Operation:
    """Prints the progress of an operation, and returns its final state."""
    print(f"operation {started.operation_id}", file=sys.stderr)
    last = started
    last_line = ""
    async with TaskGroup("operation") as tasks:
        tasks.start(_print_progress(client, started), name="progress")
        async for last in _updates(client, started.operation_id):
            line = _status_line(last)
            if line != last_line:
                print(shown_name(line), file=sys.stderr)
            last_line = line
        tasks.cancel()
    return last


async def _print_progress(client: Client, operation: pb.Operation) -> None:
    """Prints the progress of the catch-ups while an operation that moves replicas runs."""
    while operation.kind != pb.OPERATION_KIND_REDRIVE:
        await asyncio.sleep(_PROGRESS_S)
        try:
            if line := describe_catch_ups(await client.admin.get_cluster()):
                print(line, file=sys.stderr)
        except Unavailable, ConnectionLost, RequestTimeout:
            continue  # `_updates` reports the outage.
        except QuorumqError:
            return  # The caller may lack the right to describe the cluster.


async def _updates(client: Client, operation_id: str) -> AsyncIterator[pb.Operation]:
    """Yields each state of the operation, and keeps waiting through outages."""
    client.admin.timeout_ms = min(client.admin.timeout_ms, _SILENCE_MS_MAX)
    while True:
        try:
            async for operation in client.admin.watch_operation(operation_id):
                yield operation
            return
        except (Unavailable, ConnectionLost, RequestTimeout) as error:
            failures.warn(
                f"no news of the operation, it goes on when the cluster can: {error.message}"
            )


def operation_row(operation: pb.Operation) -> dict[str, Any]:
    """Returns the fields for a table. An operation that concerns no node has the node id 0."""
    return as_dict(operation) | {"node_id": operation.node_id or None}


def show_operation(operation: pb.Operation) -> None:
    output = current_output()
    shown_operation = as_dict(operation)
    if output.form == "table":
        shown_operation = operation_row(operation)
        for name in ("dry_run", "discard", "moves_backlog"):
            if not shown_operation[name]:
                del shown_operation[name]
        for name in ("started_at_ms", "ended_at_ms"):
            if name in shown_operation:
                shown_operation[name.removesuffix("_at_ms")] = shown_time(shown_operation.pop(name))
    output.one(shown_operation)


def _status_line(operation: pb.Operation) -> str:
    state = enum_name(pb.OperationState.DESCRIPTOR, operation.state).lower()
    steps = f" {shown(operation.steps_done)}/{shown(operation.steps_total)}"
    progress = f": {operation.progress}" if operation.progress else ""
    return f"{state}{steps if operation.steps_total else ''}{progress}"
