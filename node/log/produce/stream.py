"""One ProduceStream: what was read from it and is not answered yet, and the answers on their way
out."""

from __future__ import annotations

import asyncio
from collections import deque

from node.base.counters import NodeCounters
from node.base.rpc.call import Send
from node.base.rpc.errors import RequestRefused, reason_of
from node.log.produce.batch import Budget, ProducedBatch
from node.store.metadata.topics.model import Topic
from node.v1 import wire_pb2 as wire

# What an answer takes in memory until it is written, and each result in it: a request of 70 bytes
# may hold 100,000 records, and its answer takes 7 MB then.
ANSWER_BYTES, RESULT_BYTES = 512, 80


class StreamRequest:
    """One request. `size`: of its batch. `held_bytes`: with its answer, as far as that is known.
    `batches`: what became of it, until nothing of them is kept. `response` waits while an earlier
    request to the same partition has none: `successor` is the next one there."""

    __slots__ = ("batches", "group_id", "held_bytes", "is_first", "response", "size", "successor")

    def __init__(self, size: int) -> None:
        self.size = size
        self.held_bytes = size + ANSWER_BYTES
        self.batches: list[ProducedBatch] = []
        self.response: wire.ProduceResponse | None = None
        self.group_id = 0
        self.successor: StreamRequest | None = None
        self.is_first = True


class ProduceSession:
    """`budget` holds what was read and whose answer is not written yet, and that answer: so a
    client that does not read its answers is read no further. `counters`: of the errors that a
    client is told in answers."""

    def __init__(self, *, bytes_max: int, requests_max: int, counters: NodeCounters | None) -> None:
        self.budget = Budget(bytes_max=bytes_max, requests_max=requests_max)
        self.reader: asyncio.Task[None] | None = None
        self.refusal: RequestRefused | None = None  # why it is read no further
        # These are the topics that requests have named in this version of the catalog.
        self.topics: dict[tuple[str, str, int], Topic] = {}
        self.catalog_version = 0
        self.unfinished: dict[StreamRequest, None] = {}
        self._counters = counters
        self._last: dict[int, StreamRequest] = {}  # unanswered, by partition's group
        self._answers: deque[StreamRequest] = deque()
        self._wake: asyncio.Future[None] | None = None  # is set while the writer is idle

    async def take(self, size: int) -> StreamRequest:
        """A request with a batch of `size` bytes, when there is room for it."""
        request = StreamRequest(size)
        while not self.budget.fits(request.held_bytes):
            await self.budget.given()
        self.budget.take(request.held_bytes)
        return request

    def expect_results(self, request: StreamRequest, count: int, *, text_bytes: int = 0) -> None:
        """The answer has so many, `text_bytes` as encoded."""
        needed = request.size + ANSWER_BYTES + count * RESULT_BYTES + text_bytes
        more = needed - request.held_bytes
        if more > 0:
            self.budget.add(more)
            request.held_bytes += more

    def order(self, request: StreamRequest, group_id: int) -> None:
        """It is to the partition of this group: answers are in order within one."""
        request.group_id = group_id
        before = self._last.get(group_id)
        if before is not None:
            before.successor = request
            request.is_first = False
        self._last[group_id] = request

    def answer(self, answered: StreamRequest, response: wire.ProduceResponse) -> None:
        """The response may leave when no earlier one is awaited, and those that waited for it."""
        if response.results:  # with dedup ids, or errors, nobody knew before what they take
            text_bytes = response.ByteSize()
            self.expect_results(answered, len(response.results), text_bytes=text_bytes)
        answered.response = response
        request: StreamRequest | None = answered if answered.is_first else None
        while request is not None and request.response is not None:
            if self._counters is not None and request.response.HasField("error"):
                self._counters.count_error(reason_of(request.response.error))
            self._answers.append(request)
            following, request.successor = request.successor, None
            if following is None:
                self._last.pop(request.group_id, None)
            else:
                following.is_first = True
            request = following
        self._wake_writer()

    def _wake_writer(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def start(self, reader: asyncio.Task[None]) -> None:
        self.reader = reader
        reader.add_done_callback(lambda _task: self._wake_writer())

    def stop_reading(self) -> None:
        """The node stops. What was read is still answered."""
        if self.reader is not None and not self.reader.done():
            self.refusal = RequestRefused(
                "NODE_DRAINING", "the node is shutting down: send through another one"
            )
            self.reader.cancel()

    async def write_answers(self, send: Send[wire.ProduceStreamResponse]) -> None:
        """Returns when reading has ended and all that was read is answered."""
        assert self.reader is not None
        loop = asyncio.get_running_loop()
        while not self.reader.done() or self.budget.requests:
            while self._answers:
                request = self._answers.popleft()
                assert request.response is not None
                await send(wire.ProduceStreamResponse(produced=request.response))
                self.budget.give(request.held_bytes)
            if not self.reader.done() or self.budget.requests:
                self._wake = loop.create_future()
                await self._wake
