"""Tracks the unanswered requests of one ProduceStream, and writes their responses."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from node.base.counters import NodeCounters
from node.base.rpc.call import Send
from node.base.rpc.errors import RequestRefused, reason_of
from node.log.produce.batch import ProducedBatch
from node.log.produce.budget import Budget
from node.log.produce.flow_control import REQUEST_BYTES, PublishWindow
from node.store.metadata.topics.model import Topic
from node.v1 import wire_pb2 as wire

_CACHED_TOPICS_MAX = 256
# These estimate the memory of a response and of each result in it. A compressed request of 70 bytes
# can hold 100,000 records, whose results take 7 MB.
ANSWER_BYTES = 512
RESULT_BYTES = 80


class StreamRequest:
    """Tracks one request. `size` covers its batch, and `held_bytes` also its response.

    The requests to a partition form a list through `successor`. Only the response of the first may
    be written, which keeps the responses in order.
    """

    __slots__ = ("batches", "group_id", "held_bytes", "is_first", "response", "size", "successor")

    def __init__(self, size: int) -> None:
        self.size = size
        self.held_bytes = size + ANSWER_BYTES
        self.batches: list[ProducedBatch] = []
        self.response: wire.ProduceResponse | None = None
        self.group_id = 0
        self.successor: StreamRequest | None = None
        self.is_first = True


class TopicCache:
    """The topics that a stream's requests have resolved to, in one version of the catalog.

    The producer id is part of the key, because resolving a request also validates that id.
    """

    def __init__(self) -> None:
        self._topics: dict[tuple[str, str, int], Topic] = {}
        self._catalog_version = 0

    def get(self, request: wire.ProduceRequest, catalog_version: int) -> Topic | None:
        """Returns the topic if it is cached and has the request's partition."""
        if catalog_version != self._catalog_version:
            return None
        topic = self._topics.get((request.topic, request.topic_id, request.producer.producer_id))
        return topic if topic is not None and request.partition < topic.partitions else None

    def add(self, request: wire.ProduceRequest, catalog_version: int, topic: Topic) -> None:
        if catalog_version != self._catalog_version or len(self._topics) > _CACHED_TOPICS_MAX:
            self._topics.clear()
            self._catalog_version = catalog_version
        self._topics[request.topic, request.topic_id, request.producer.producer_id] = topic


class ProduceSession:
    """Holds the state of one stream. `budget` counts each request until its response is written, so
    a client that reads no responses is blocked. `counters` counts the errors in responses.
    A stream from another node has no `window`, because that node limits each of its clients."""

    def __init__(
        self,
        *,
        bytes_max: int,
        requests_max: int,
        counters: NodeCounters | None,
        window: PublishWindow | None,
        leaders: Callable[[Iterable[int]], Iterable[int]],
    ) -> None:
        self.budget = Budget(bytes_max=bytes_max, requests_max=requests_max)
        self.reader: asyncio.Task[None] | None = None
        self.refusal: RequestRefused | None = None  # the reason why reading has stopped
        self.topics = TopicCache()
        self.unfinished: dict[StreamRequest, None] = {}
        self._counters = counters
        self._window = window
        self._leaders = leaders
        self._last: dict[int, StreamRequest] = {}  # unanswered, by partition's group
        self._answers: deque[StreamRequest] = deque()
        self._wake: asyncio.Future[None] | None = None  # is set while the writer is idle

    async def take(self, size: int) -> StreamRequest:
        """Waits until the budget admits a batch of `size` bytes, and returns its request."""
        request = StreamRequest(size)
        while self.budget.requests and not self._has_room(request):
            await self.budget.given()
        self.budget.take(request.held_bytes)
        if self._window is not None and self.budget.requests > 1:
            self._window.adjust(self._unanswered_bytes(), self._path)
        return request

    def _has_room(self, request: StreamRequest) -> bool:
        if not self.budget.fits(request.held_bytes):
            return False
        return self._window is None or self._window.admits(self._unanswered_bytes())

    def _unanswered_bytes(self) -> int:
        return self.budget.bytes + self.budget.requests * REQUEST_BYTES

    def _path(self) -> Iterable[int]:
        batches = (batch for request in self.unfinished for batch in request.batches)
        return self._leaders(batch.group_id for batch in batches)

    def expect_results(self, request: StreamRequest, count: int, *, text_bytes: int = 0) -> None:
        """Reserves memory for a response with `count` results and `text_bytes` of encoded data."""
        needed = request.size + ANSWER_BYTES + count * RESULT_BYTES + text_bytes
        more = needed - request.held_bytes
        if more > 0:
            self.budget.add(more)
            request.held_bytes += more

    def order(self, request: StreamRequest, group_id: int) -> None:
        """Puts the request behind the unanswered ones to the same partition."""
        request.group_id = group_id
        before = self._last.get(group_id)
        if before is not None:
            before.successor = request
            request.is_first = False
        self._last[group_id] = request

    def answer(self, answered: StreamRequest, response: wire.ProduceResponse) -> None:
        """Records a response, and queues for writing all that no longer wait for an earlier one."""
        if response.results:  # With dedup ids or errors, their size was not known in advance.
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
        """Stops reading at shutdown. Accepted requests are still answered."""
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
