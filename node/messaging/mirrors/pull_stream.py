"""Carries the pulls of many logs over one stream, so that an idle log costs nothing.

A *pull* is a standby's request for the next entries of a log, and may wait until there are any. A
ticket matches it with its result. Empty requests and responses serve as heartbeats.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import grpc

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import refused_of
from node.v1 import mirror_feed_pb2 as pb
from quorumq.channel import CallFailed, RequestStream

HEARTBEAT_S = 1.0
SILENCE_S_MAX = 8.0
_PULLS_PER_REQUEST = 256

Stream = RequestStream[pb.FollowRequest, pb.FollowResponse]


@dataclass(eq=False, repr=False)
class PullStream:
    """A stream that is open while a pull waits. If it breaks, all pulls fail with `failure_of`.

    `heard_at` is the loop time of the last response.
    """

    open_stream: Callable[[], Stream]
    failure_of: Callable[[CallFailed], Exception]
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self.heard_at = 0.0
        self._tickets = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[pb.Pulled]] = {}
        self._unsent: list[pb.Pull] = []
        self._has_unsent = asyncio.Event()
        self._is_open = False

    def pull(self, request: pb.Pull) -> asyncio.Future[pb.Pulled]:
        """Sends a request, which the caller must leave unchanged. The result may be cancelled."""
        ticket = next(self._tickets)
        request.ticket = ticket
        future: asyncio.Future[pb.Pulled] = asyncio.get_running_loop().create_future()
        self._waiting[ticket] = future
        future.add_done_callback(lambda _: self._forget(ticket, future))
        self._unsent.append(request)
        self._has_unsent.set()
        if not self._is_open:
            try:
                self.tasks.start(self._run(), name="pulls")
                self._is_open = True
            except TaskGroupClosing as error:
                future.set_exception(refused_of(error))
        return future

    def _forget(self, ticket: int, future: asyncio.Future[pb.Pulled]) -> None:
        self._waiting.pop(ticket, None)
        if not future.cancelled():
            future.exception()  # This prevents asyncio's warning if the caller ignores the result.

    async def _run(self) -> None:
        failure: Exception = CallFailed(grpc.StatusCode.UNAVAILABLE, "the stream has ended")
        stream = None
        try:
            async with TaskGroup("pull stream") as tasks:
                stream = self.open_stream()
                tasks.start(self._receive(stream), name="receive")
                await self._send(stream)
                tasks.cancel()
        except TimeoutError:
            text = f"no answer for {SILENCE_S_MAX:.0f} s"
            failure = CallFailed(grpc.StatusCode.UNAVAILABLE, text)
        except Exception as error:
            # The owners of the pulls report it, because raising it here would stop the node.
            failure = error
        finally:
            if stream is not None:
                stream.cancel()
            waiting = self._waiting
            self._waiting = {}
            self._unsent = []
            self._is_open = False
            if waiting and isinstance(failure, CallFailed):
                failure = self.failure_of(failure)
            for future in waiting.values():
                with suppress(asyncio.InvalidStateError):
                    future.set_exception(failure)

    async def _send(self, stream: Stream) -> None:
        while self._waiting:
            pulls = self._unsent[:_PULLS_PER_REQUEST]
            del self._unsent[:_PULLS_PER_REQUEST]
            await stream.write(pb.FollowRequest(pulls=pulls))
            if not self._unsent:
                self._has_unsent.clear()
                await wait_at_most(HEARTBEAT_S, self._has_unsent.wait())

    async def _receive(self, stream: Stream) -> None:
        while True:
            async with asyncio.timeout(SILENCE_S_MAX):
                if (response := await anext(stream, None)) is None:
                    raise CallFailed(grpc.StatusCode.UNAVAILABLE, "the stream has ended")
            self.heard_at = asyncio.get_running_loop().time()
            for result in response.results:
                future = self._waiting.get(result.ticket)
                if future and not future.done():
                    future.set_result(result)
