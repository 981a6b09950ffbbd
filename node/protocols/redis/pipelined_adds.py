"""Starts the XADDs of one connection, so that many are in flight and their entries stay in order.

An XADD takes a Raft round, so a pipeline of 1,000 must not run them one by one. Each takes the
cheapest of the three paths in entry_adding.py that is open to it:

    XADD s * n 1     The session has no writer for `s`. A task checks the rights and opens one, and
                     later commands wait until it has queued the entry.
    XADD s * n 2     These plain XADDs for one key go to the writer as one batch, with one future.
    XADD s * n 3
    XADD s 9-0 n 4   An XADD with options, or one that arrives alone, goes to the writer by itself.

If the stream expires or is deleted before it stores an entry, the XADD is repeated once, which
creates the stream anew as it would in Redis.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from functools import partial
from math import ceil

from node.api.admin.connections.calls import ClientActivity
from node.api.topics.publishing import REQUEST_BYTES
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from node.protocols.redis.entry_adding import (
    BatchReplies,
    add_again,
    must_follow_replies,
    queue_xadd,
    start_batch,
    start_xadd,
)
from node.protocols.redis.handlers import Reply, is_missing
from node.protocols.redis.parser import size_of
from node.protocols.redis.running_commands import MUST_WAIT, STARTED, RunningCommands, Start
from node.protocols.redis.session import (
    LARGE_INPUT_BYTES,
    ClientSession,
    as_reply,
)

ADDS_IN_FLIGHT_MAX = 8_192
_XADD_NAMES = (b"XADD", b"xadd")


class PipelinedAdds:
    """Limits the XADDs in flight to the connection's window for publishing."""

    def __init__(
        self, session: ClientSession, running: RunningCommands, activity: ClientActivity
    ) -> None:
        self.command = session.shared.table[b"XADD"]
        self._session = session
        self._server = session.client.server
        self._running = running
        self._window = session.api.publisher.new_window(activity)

    def is_next_xadd(self, request: list[bytes]) -> bool:
        """Returns whether the request is an XADD that follows another, outside MULTI. It needs no
        login check, because only a logged-in session has cached writers."""
        return (
            self._running.command is self.command
            and request[0] in _XADD_NAMES
            and self._session.queued is None
            and bool(self._session.writers)
        )

    def start_batch(self, ready: deque[list[bytes]]) -> int:
        """Takes several XADDs from `ready` and starts them as one. Returns their number, or 0."""
        if not self.is_next_xadd(ready[0]):
            return 0
        batch = start_batch(self._session, ready, self._room())
        if batch is None:
            return 0
        count, reply = batch
        self._session.last_command = "xadd"
        requests = [ready.popleft() for _ in range(count)]
        self._running.add(self.command, reply, count, partial(self._retry, requests))
        self._window.adjust(self._running.count * REQUEST_BYTES, self._leaders)
        return count

    def start(self, request: list[bytes]) -> Start:
        """Starts one XADD. No commands of another kind may be running."""
        running = self._running
        if running.count and self._room() <= 0:
            return MUST_WAIT
        try:
            reply = start_xadd(self._session, request[1:])
        except Exception as failure:
            reply = asyncio.get_running_loop().create_future()
            reply.set_result(as_reply(failure))
        retry = partial(self._retry, [request])
        if reply is not None:
            running.add(self.command, reply, 1, retry)
        elif running.count and must_follow_replies(self._session, request[1]):
            return MUST_WAIT
        else:
            size = size_of(request)
            queueing = self._queue_xadd(request, overlaps=running.count > 0)
            reply = running.run_alone(self.command, queueing, input_bytes=size, retry=retry)
            self._keep_body(size, reply)
        self._window.adjust(running.count * REQUEST_BYTES, self._leaders)
        return STARTED

    async def _queue_xadd(self, request: list[bytes], *, overlaps: bool) -> Reply:
        try:
            await self._session.prepare(request[1:2])
            if size_of(request) > LARGE_INPUT_BYTES:
                await self._session.await_room()
            future = await queue_xadd(self._session, request[1:], overlaps=overlaps)
        except Exception as failure:
            return as_reply(failure)
        finally:
            if self._session.has_room:
                await self._session.release_room()
            self._running.admit_next()
        return await future

    def _keep_body(self, size: int, reply: asyncio.Future[Reply]) -> None:
        """Leaves a large entry in the budget for bodies until it has its reply."""
        if size > LARGE_BODY_BYTES:
            bodies = self._server.budget.bodies
            intake = self._session.client.intake
            bodies.keep(intake, size)
            reply.add_done_callback(lambda _: bodies.keep(intake, -size))

    # --- the window

    def _room(self) -> int:
        """Returns how many further XADDs may be in flight."""
        adds = self._running.count
        if not self._window.admits(adds * REQUEST_BYTES):
            return 0
        return ceil(min(ADDS_IN_FLIGHT_MAX, self._window.limit_bytes / REQUEST_BYTES)) - adds

    def _leaders(self) -> Iterator[int]:
        group_ids = (writer.group_id for writer in self._session.writers.values())
        return self._server.node.api.publisher.leaders(group_ids)

    # --- streams that were deleted meanwhile

    def _retry(self, requests: list[list[bytes]], reply: Reply) -> asyncio.Future[Reply] | None:
        """Repeats XADDs that have had no effect because their stream was deleted."""
        first = reply[0] if type(reply) is BatchReplies else reply
        has_missed_stream = isinstance(first, RequestRefused) and is_missing(first)
        if not has_missed_stream or self._server.is_stopping:
            return None
        return self._server.tasks.start(self._add_again(requests), name="command")

    async def _add_again(self, requests: list[list[bytes]]) -> Reply:
        try:
            return await add_again(self._session, requests)
        except Exception as failure:
            error = as_reply(failure)
            return BatchReplies([error] * len(requests)) if len(requests) > 1 else error
