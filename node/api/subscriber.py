"""Manages a consumer session for protocols whose clients know nothing of quorumq sessions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import count
from typing import Self

from cluster.tasks import TaskGroup
from node.rpc.call import Send
from node.rpc.errors import RequestRefused
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

COMMANDS_MAX = 1_000
_HEARTBEAT_INTERVAL_S = 1.0

RunSession = Callable[
    [AsyncIterator[pb.ConsumeRequest], Send[wire.ConsumeResponse]], Awaitable[None]
]


class Subscriber:
    """Represents an open consumer session on a queue or stream subscription.

    Iterating yields deliveries, assignments and the results of commands, and raises RequestRefused
    when the session fails. Commands never block, so they may be issued from the iterating task.
    They raise THROTTLED once COMMANDS_MAX are waiting because their results are not being read.
    """

    opened: pb.Opened

    def __init__(self, request: pb.OpenSession) -> None:
        self._commands: asyncio.Queue[pb.ConsumeRequest] = asyncio.Queue()
        self._commands.put_nowait(pb.ConsumeRequest(open=request))
        # One slot passes back-pressure on to the session. None marks the end.
        self._events: asyncio.Queue[wire.ConsumeResponse | None] = asyncio.Queue(1)
        self._end: RequestRefused | None = None
        self._is_closing = False
        self._settle_ids = count(1)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> wire.ConsumeResponse:
        if self._end is None or not self._events.empty():
            event = await self._events.get()
            if event is not None:
                return event
        raise StopAsyncIteration if self._is_closing or self._end is None else self._end

    def settle(self, settlements: Iterable[pb.Settlement]) -> int:
        """Settles records of a queue, and returns the `settle_id` of the `settled` event."""
        settle = pb.Settle(settle_id=next(self._settle_ids), settlements=settlements)
        self.send(pb.ConsumeRequest(settle=settle))
        return settle.settle_id

    def commit(self, position: pb.CommitPosition) -> None:
        """Commits a position of a stream. A `committed` event reports the result."""
        self.send(pb.ConsumeRequest(commit=position))

    def send(self, command: pb.ConsumeRequest) -> None:
        """Queues any command, such as `set_window` or `pause`."""
        if self._end is not None:
            raise self._end
        if self._commands.qsize() >= COMMANDS_MAX:
            raise RequestRefused("THROTTLED", f"{COMMANDS_MAX} commands are already waiting")
        self._commands.put_nowait(command)

    async def _run(self, run: RunSession) -> None:
        try:
            await run(self._requests(), self._publish)
        except RequestRefused as refused:
            self._end = refused
        finally:
            self._end = self._end or RequestRefused("SESSION_EXPIRED", "the session is closed")
            if self._events.empty():
                self._events.put_nowait(None)

    async def _requests(self) -> AsyncIterator[pb.ConsumeRequest]:
        while True:
            try:
                async with asyncio.timeout(_HEARTBEAT_INTERVAL_S):
                    command = await self._commands.get()
            except TimeoutError:
                command = pb.ConsumeRequest(heartbeat=pb.Heartbeat())
            yield command

    async def _publish(self, event: wire.ConsumeResponse) -> None:
        if not self._is_closing and not event.HasField("heartbeat"):
            await self._events.put(event)

    def _close(self) -> None:
        self._is_closing = True
        self._commands.put_nowait(pb.ConsumeRequest(close=pb.CloseSession()))
        if self._end is None and self._events.full():
            self._events.get_nowait()  # This unblocks the session's writer.


@asynccontextmanager
async def open_subscriber(request: pb.OpenSession, run: RunSession) -> AsyncIterator[Subscriber]:
    """Opens a session. On exit, queued commands complete and unsettled records are released."""
    subscriber = Subscriber(request)
    async with TaskGroup("subscriber") as tasks:
        session = tasks.start(subscriber._run(run), name="session")
        try:
            subscriber.opened = (await anext(subscriber)).opened
            yield subscriber
        finally:
            subscriber._close()
            await session
