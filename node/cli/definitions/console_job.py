"""Exports, previews or applies definitions for the console, in a process that a node has started.

The process has no credentials and no connection. It sends its calls to the node over standard
output, and node/protocols/http/definitions.py makes them as the console's user.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import os
import resource
import sys
from typing import Any, cast

from node.base.consent import parsed
from node.cli.definitions.display import (
    LATE_LOSS,
    changed_settings,
    label,
    omission_comments,
    omissions,
    summary,
)
from node.cli.framework.failures import CommandFailed
from node.definitions.parse.document import dump
from node.definitions.plan.planner import Accepted
from node.definitions.plan.state import ClusterState
from node.definitions.source import DefinitionsSource, Outcome
from node.protocols.http.definitions import CPU_S_MAX, MEMORY_BYTES_MAX, framed, read_frame
from node.protocols.http.rabbitmq.local_client import ServiceClient
from node.v1.definitions_jobs_pb2 import DefinitionsJob, FromJob, ToJob
from quorumq import Client, QuorumqError
from quorumq.channel import Method, Q, R
from quorumq.connection import Connection
from quorumq.errors import from_message

_ROWS_MAX = 1_000
_REPEAT = "a part may have been applied, and repeating the import completes it"


class _NodeConnection:
    """Stands in for the connection of the client library."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[ToJob]] = {}

    async def call(self, method: Method[Q, R], request: Q, *, timeout_s: float) -> R:
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        _send(FromJob(call=number, path=method.path, request=method.encode_request(request)))
        answer = await self._waiting[number]
        if answer.HasField("error"):
            raise from_message(answer.error)
        return method.decode_response(answer.response)

    def created(self, topic: str) -> None:
        """Does nothing, because there is no cache of topics."""

    async def receive(self, reader: asyncio.StreamReader) -> None:
        """Returns when the node has gone."""
        while (frame := await read_frame(reader)) is not None:
            answer = ToJob.FromString(frame)
            waiting = self._waiting.pop(answer.call)
            if not waiting.cancelled():
                waiting.set_result(answer)


async def _export(client: Client) -> dict[str, Any]:
    state = ClusterState(())
    await state.load(client, with_access=True)
    text = f"{dump(state.exported())}\n{omission_comments(state)}"
    return {"text": text, "is_partial": state.is_partial, "omissions": _limited(omissions(state))}


async def _import(client: Client, job: DefinitionsJob) -> dict[str, Any]:
    errors: list[str] = []
    try:
        source = DefinitionsSource(
            job.text.encode(), job.name, prunes=job.prune, tell=errors.append, is_uploaded=True
        )
    except CommandFailed as failure:
        return _report(problems=[*errors, failure.message])
    trial = await source.compare(client)
    preview = _described(trial)
    if not job.confirmed_digest or trial.problems:
        return preview
    if not _covers(job.confirmed_digest, preview["digest"], trial):
        return preview | {"is_outdated": True}
    accepted = Accepted.AS_SHOWN if ":" in job.confirmed_digest else Accepted.ANY_NUMBER
    try:
        outcome = await source.apply(client, trial, accepted=accepted)
    except QuorumqError as error:
        return _report(problems=[f"{error.message}; {_REPEAT}"]) | {"is_applied": True}
    return _described(outcome) | {"is_applied": True}


def _covers(confirmed: str, present: str, trial: Outcome) -> bool:
    """A digest identifies the changes. After a colon, it lists how many messages each may delete,
    unless the user has agreed to any number."""
    changes, is_limited, counts = confirmed.partition(":")
    if changes != present.partition(":")[0]:
        return False
    shown = (int(text) if text.isdecimal() else -1 for text in counts.split(","))
    names = sorted(trial.lost_messages)
    return not (is_limited and trial.exceeds(dict(zip(names, shown, strict=False))))


def _described(outcome: Outcome) -> dict[str, Any]:
    planner = outcome.planner
    risks = {item: loss.text for item, loss in planner.losses}
    risks = dict.fromkeys(outcome.empty_removals, LATE_LOSS) | risks
    changes = sorted(planner.changes, key=lambda one: one[0])
    rows = [
        {"outcome": one.outcome, "label": label(item), "settings": [*changed_settings(item, one)]}
        for item, one in changes
    ]
    counts = ",".join(str(count) for _, count in sorted(outcome.lost_messages.items()))
    losing = sorted(item for item, _ in planner.losses)
    # The ids tell a queue from one that has replaced it since the preview.
    ids = sorted({key for one in planner.shown.values() for key in parsed(one.consent).resources})
    confirmed = [[item for item, _ in changes], rows, losing, ids]
    return _report(outcome.problems) | {
        "summary": summary(planner),
        "changes": rows[:_ROWS_MAX],
        "change_count": len(rows),
        "losses": _limited([f"The change of {label(item)} {risks[item]}." for item in risks]),
        "notes": _limited(outcome.notes),
        "digest": f"{hashlib.sha256(json.dumps(confirmed).encode()).hexdigest()}:{counts}",
    }


def _report(problems: list[str]) -> dict[str, Any]:
    empty = {"summary": "", "changes": [], "change_count": 0, "losses": [], "notes": []}
    return empty | {"problems": _limited(problems)}


def _limited(lines: list[str]) -> list[str]:
    if len(lines) <= _ROWS_MAX:
        return lines
    return [*lines[:_ROWS_MAX], f"and {len(lines) - _ROWS_MAX:,} more"]


def _send(message: FromJob) -> None:
    sys.stdout.buffer.write(framed(message))
    sys.stdout.buffer.flush()


async def _work(client: Client, job: DefinitionsJob) -> None:
    try:
        result = await (_export(client) if job.is_export else _import(client, job))
    except QuorumqError as error:
        _send(FromJob(reason=error.reason, message=error.message))
    else:
        _send(FromJob(result_json=json.dumps(result)))


async def _main() -> None:
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    job = DefinitionsJob.FromString(await read_frame(reader) or b"")
    connection = _NodeConnection()
    client = cast("Client", ServiceClient(cast("Connection", connection)))
    async with asyncio.TaskGroup() as tasks:
        work = tasks.create_task(_work(client, job))
        await connection.receive(reader)
        work.cancel()


def _limit(kind: int, most: int) -> None:
    _, present = resource.getrlimit(kind)
    most = most if present == resource.RLIM_INFINITY else min(most, present)
    resource.setrlimit(kind, (most, most))


if __name__ == "__main__":
    os.nice(10)  # The node's clients come first.
    _limit(resource.RLIMIT_CPU, CPU_S_MAX)
    if sys.platform == "linux":  # macOS refuses this limit.
        _limit(resource.RLIMIT_DATA, MEMORY_BYTES_MAX)
    asyncio.run(_main())
