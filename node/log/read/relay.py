"""Reads partitions that have no replica on this node through a node that has one."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

from node.base.rpc.errors import reason_of
from node.base.rpc.methods import FORWARDED_READ
from node.log.read.budget import BudgetShare
from node.log.read.local import TURN_BYTES, Cursor
from node.store.metadata.topics.model import Topic
from node.v1 import wire_pb2 as wire
from quorumq.channel import CallFailed, Channel, ResponseStream
from quorumq.v1 import messaging_pb2 as pb

logger = logging.getLogger(__name__)

CONNECT_S = 2.0
SILENCE_S_MAX = 45.0  # Nodes send a heartbeat every 15 s.
_BUFFERED_BYTES_MAX = 1 << 20


class RelaySource:
    """Buffers the responses of a forwarded Read, within the reader's `share` of the budget.

    A *cursor* is the reader's position in one partition. `ready` is called when there are responses
    to `take`, and `on_served` whenever the other node shows that it serves a cursor. `on_lost` gets
    the cursors that need another source, but only once the buffer is empty, to keep the order.
    """

    def __init__(
        self,
        cursors: Iterable[Cursor],
        *,
        share: BudgetShare,
        ready: Callable[[RelaySource], None],
        on_served: Callable[[Cursor], None],
        on_lost: Callable[[list[Cursor]], None],
    ) -> None:
        self._cursors = {cursor.partition: cursor for cursor in cursors}
        self._ready = ready
        self._on_served = on_served
        self._on_lost = on_lost
        self._buffer: deque[tuple[wire.ReadResponse, int]] = deque()  # with the size of its batch
        self._taken = asyncio.Event()  # also set when the budget has room again
        self._share = share.part(self._taken.set)

    @property
    def has_more(self) -> bool:
        return bool(self._buffer)

    def take(self) -> list[wire.ReadResponse]:
        """Returns up to about TURN_BYTES of responses."""
        responses: list[wire.ReadResponse] = []
        size = 0
        while self._buffer and size < TURN_BYTES:
            response, batch_bytes = self._buffer.popleft()
            size += batch_bytes
            responses.append(response)
        self._share.release(size)
        self._taken.set()
        return responses

    async def run(self, channel: Channel, request: pb.ReadRequest) -> None:
        """Receives until the stream ends, and then reports all cursors as lost."""
        try:
            await self._run(channel, request)
            await self._until_empty()
        finally:
            self._share.close()
        self._on_lost(list(self._cursors.values()))

    async def _run(self, channel: Channel, request: pb.ReadRequest) -> None:
        try:
            await channel.ready(CONNECT_S)
            stream = channel.server_stream(FORWARDED_READ, request)
            try:
                await self._receive_all(stream)
            finally:
                stream.cancel()
        except CallFailed as failure:
            logger.info("reading from %s: %s", channel.endpoint, failure)
        except TimeoutError:
            logger.warning("reading from %s: silent for %g s", channel.endpoint, SILENCE_S_MAX)

    async def _receive_all(self, stream: ResponseStream[wire.ReadResponse]) -> None:
        responses = aiter(stream)
        while True:
            while self._share.bytes > _BUFFERED_BYTES_MAX or not self._share.request_room():
                await self._until_taken()  # Flow control pauses the other node meanwhile.
            self._share.leave()  # The next response may take long, so others get the turn.
            try:
                async with asyncio.timeout(SILENCE_S_MAX):
                    response = await anext(responses)
            except StopAsyncIteration:
                return
            match event := response.WhichOneof("event"):
                case "end_of_partition" if (
                    reason_of(response.end_of_partition.error) == "NOT_LEADER"
                ):
                    if lost := self._cursors.pop(response.end_of_partition.partition, None):
                        await self._until_empty()
                        self._on_lost([lost])
                case "delivery" | "end_of_partition" | "record_skipped" | "status":
                    self._received(response, getattr(response, event).partition)
                case "heartbeat":
                    for cursor in self._cursors.values():
                        self._on_served(cursor)
                case "go_away":
                    return
            del response  # An idle stream would otherwise keep it in memory.

    def _received(self, response: wire.ReadResponse, partition: int) -> None:
        cursor = self._cursors.get(partition)
        if cursor is None:
            return
        self._on_served(cursor)
        size = len(response.delivery.batch)
        self._buffer.append((response, size))
        self._share.hold(size)
        self._ready(self)

    async def _until_taken(self) -> None:
        self._taken.clear()
        await self._taken.wait()

    async def _until_empty(self) -> None:
        while self._buffer:
            await self._until_taken()


def relay_request(
    request: pb.ReadRequest, topic: Topic, cursors: Iterable[Cursor]
) -> pb.ReadRequest:
    """Returns the request for the remaining records of these partitions."""
    partitions = []
    for cursor in cursors:
        start = pb.StartPosition(offset=cursor.next_offset)
        # Retention may have moved the cursor beyond the requested end.
        end = None if cursor.until is None else max(cursor.until, cursor.next_offset)
        partitions.append(
            pb.ReadPartition(partition=cursor.partition, start=start, until_offset=end)
        )
    return pb.ReadRequest(
        topic=topic.name,
        topic_id=topic.topic_id,
        partitions=partitions,
        max_message_bytes=request.max_message_bytes,
        follow=True,
        accept_codecs=request.accept_codecs,
        include_uncommitted=request.include_uncommitted,
    )
