"""What a reader has running: one Read stream to each leader of its partitions, begun anew where it
stood whenever one breaks, and a bounded buffer of what came.

Where reading goes on is kept as an offset for each partition from the beginning (the reader asks
for offsets before it starts), so a broken stream can neither skip nor repeat a record.

When a topic grows, keys move to the added partitions. A reader of the whole topic keeps their order
by reading the older partitions up to the growth's boundaries before anything else.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from quorumq import methods
from quorumq.channel import CallFailed, ResponseStream, method
from quorumq.connection import (
    CONNECT_TIMEOUT_S,
    Connection,
    NodeConnection,
    TopicRoute,
    backoff_s,
    is_throttled,
)
from quorumq.errors import (
    Closed,
    ConnectionLost,
    QuorumqError,
    Unreachable,
    from_message,
    from_status,
)
from quorumq.tasks import Tasks
from quorumq.v1 import errors_pb2, messaging_pb2, records_pb2
from quorumq.v1.columns_pb2 import OpaqueDelivery, OpaqueReadResponse

BUFFERED_BYTES_MAX = 8 * 1024 * 1024
SILENCE_S_MAX = 45.0  # nodes say something every 15 s
LEFT_NODE_AVOIDED_S = 5.0
STAY_S_MIN, STAY_S_MAX = 2.0, 600.0
_LOOKS = 8  # at a silent stream, until it counts as lost


@dataclass(slots=True)
class FetchPosition:
    """`next_offset`: what to ask for next; all below is in the buffer or was taken from it.
    `until`: the first offset that is not wanted; None = go on for ever. `passed`: the last boundary
    that was read up to, which lies beyond the partition's end if a forced recovery lost records."""

    next_offset: int
    until: int | None
    ended: bool = False
    passed: int = 0

    def is_before(self, boundary: float) -> bool:
        return not self.ended and max(self.next_offset, self.passed) < boundary


class Patience:
    """With nodes that say that nobody leads a partition. One may be cut off from its peers, so
    another one is asked. If all say the same, that is done less and less often."""

    def __init__(self) -> None:
        self._stays: dict[int, tuple[float, float]] = {}  # partition -> until when, for how long
        self._last_stay = -inf, 0.0  # since a node was left last

    def is_over(self, leaderless: Iterable[int], *, first_s: float = 0.0) -> bool:
        """Whether to leave the node that says so of these partitions. `first_s`: how long to stay
        with the first one that does."""
        now = asyncio.get_running_loop().time()
        is_over = False
        for partition in leaderless:
            until, stay_s = self._stays.get(partition, (-inf, 0.0))
            if now > until + STAY_S_MAX:  # it had a leader since
                until, stay_s = now + first_s, max(first_s, STAY_S_MIN)
                # Or each partition of the same outage would be a reason to leave once more.
                until, stay_s = max((until, stay_s), self._last_stay)
            if now >= until:
                is_over = True
                stay_s = min(2 * stay_s, STAY_S_MAX)
                until = now + stay_s
                self._last_stay = until, stay_s
            self._stays[partition] = until, stay_s
        return is_over


class Fetched(NamedTuple):
    """A batch as it came, to be parsed when it is handed out: first <= offset < next_offset are
    wanted of it."""

    delivery: OpaqueDelivery
    first: int
    next_offset: int


class PartitionFound(NamedTuple):
    """A partition was added to the topic, and is read from offset 0."""

    partition: int


class Skipped(NamedTuple):
    """A record that the node could not send."""

    partition: int
    offset: int
    error: QuorumqError


# A partition's number means that it has ended.
Event = Fetched | Skipped | PartitionFound | QuorumqError | int

# Batches travel as bytes, see read_batch.py.
_READ = method(methods.READ.path, methods.READ.kind, messaging_pb2.ReadRequest, OpaqueReadResponse)


class Fetcher:
    """Streams of one reader. `positions` by partition. `layout` describes the topic if all its
    partitions are read, and is empty otherwise."""

    def __init__(
        self,
        connection: Connection,
        route: TopicRoute,
        positions: dict[int, FetchPosition],
        layout: messaging_pb2.PartitionsAdded,
        *,
        follow: bool,
        max_message_bytes: int,
        timeout_s: float,
    ) -> None:
        self._connection = connection
        self._route = route
        self._positions = positions
        self._layout = layout
        self._streamed: set[int] = set()  # partitions that have a stream
        self._follow = follow
        self._max_message_bytes = max_message_bytes
        self._timeout_s = timeout_s
        self._events: deque[tuple[Event, int]] = deque()  # with their bytes
        self._buffered_bytes = 0
        self._changed = asyncio.Event()  # set and cleared at once: wakes those who wait
        self._failing_since: float | None = None
        self._failures = 0
        self._patience = Patience()
        self._closed = False
        self._tasks = Tasks(self._task_failed)

    def start(self) -> None:
        self._assign()

    async def next_event(self) -> Event | None:
        """None: all partitions have ended and nothing is left. Raises Closed after `close`."""
        while not self._events:
            if self._closed:
                raise Closed(f"the reader of {self._route.name} is closed")
            if all(at.ended for at in self._positions.values()):
                return None
            await self._changed.wait()
        event, size = self._events.popleft()
        self._buffered_bytes -= size
        self._tell()
        return event

    def next_offset(self, partition: int) -> int:
        return self._positions[partition].next_offset

    async def close(self) -> None:
        self._closed = True
        self._tell()
        await self._tasks.close()

    # ------------------------------------------------------------------------------------- streams

    def _boundaries(self) -> dict[int, int]:
        """Returns the offsets still to be reached of the oldest growth that has any."""
        for growth in self._layout.growths:
            ahead = {
                partition: boundary
                for partition, boundary in enumerate(growth.boundary_offsets)
                if self._positions[partition].is_before(boundary)
            }
            if ahead:
                return ahead
        return {}

    def _assign(self) -> None:
        """One stream to each node that leads some of the partitions that are due and have none."""
        boundaries = self._boundaries()
        by_node: dict[str, list[int]] = {}
        for partition in boundaries or self._positions:
            if self._positions[partition].ended or partition in self._streamed:
                continue
            node = self._connection.leader_node(self._route, partition)
            if node is None or node.failures:
                node = self._connection.pick()
            by_node.setdefault(node.endpoint, []).append(partition)
            self._streamed.add(partition)
        for endpoint, numbers in by_node.items():
            stream = self._stream_to(self._connection.node(endpoint), numbers, boundaries)
            self._tasks.start(stream, name=f"read of {self._route.name} at {endpoint}")

    async def _stream_to(
        self, node: NodeConnection, partitions: Sequence[int], boundaries: Mapping[int, int]
    ) -> None:
        """Read these until they have ended or reached their boundaries, or the stream has ended;
        then hand over what is left."""
        left = list(partitions)
        try:
            await node.channel.ready(CONNECT_TIMEOUT_S)
            request = self._request(partitions, boundaries)
            responses = Responses(node.channel.server_stream(_READ, request), node)
            try:
                has_grown = await self._take_all(node, responses, boundaries)
            finally:
                responses.close()
            left = self._unfinished(partitions)
            is_cut_short = any(self._positions[p].is_before(boundaries.get(p, inf)) for p in left)
            if is_cut_short and not has_grown:
                raise ConnectionLost(f"{node.endpoint} ended the stream")
        except CallFailed as failure:
            error = from_status(failure.code, failure.details, failure.trailers, is_stream=True)
            left = self._unfinished(partitions)
            await self._stream_failed(node, _refused_of(partitions, error) or left, error)
        except QuorumqError as error:
            await self._stream_failed(node, left, error)
        self._unfinished(left)
        self._streamed.difference_update(partitions)
        self._assign()

    async def _stream_failed(
        self, node: NodeConnection, left: Sequence[int], error: QuorumqError
    ) -> None:
        """Wait as long as there is reason to; or end the partitions if there is no hope."""
        loop = asyncio.get_running_loop()
        if await self._connection.others_accept(node, error):
            return
        if not (error.retriable or not error.outcome_known):
            for partition in left:
                self._positions[partition].ended = True
            self._put(error, 0)
            return
        if isinstance(error, ConnectionLost | Unreachable) or error.reason == "NODE_DRAINING":
            node.failed()
        self._failures += 1
        now = loop.time()
        if self._failing_since is None:
            self._failing_since = now
        elif now - self._failing_since > self._timeout_s:
            self._failing_since = None  # tell once in a while, and go on trying
            self._put(error, 0)
        if not is_throttled(error):
            self._connection.refresh_soon(self._route)
        wait_s = backoff_s(self._failures, self._connection.rng)
        if error.retry_after_ms is not None:
            wait_s = max(wait_s, error.retry_after_ms / 1000)
        await asyncio.sleep(wait_s)

    async def _take_all(
        self,
        node: NodeConnection,
        responses: Responses[OpaqueReadResponse],
        boundaries: Mapping[int, int],
    ) -> bool:
        """Returns True if the stream must be replaced because the topic has grown."""
        leaderless: dict[int, None] = {}
        while True:
            while self._buffered_bytes > BUFFERED_BYTES_MAX:
                await self._changed.wait()  # the transport's flow control holds the node back
            if (response := await responses.next()) is None:
                return False
            self._failures = 0
            self._failing_since = None
            node.succeeded()
            if response.WhichOneof("event") == "go_away":
                node.avoid(LEFT_NODE_AVOIDED_S)
                raise ConnectionLost(f"{node.endpoint} is shutting down")
            if response.WhichOneof("event") == "partitions_added":
                self._add_partitions(response.partitions_added)
                return True
            self._take(response, boundaries)
            if response.WhichOneof("event") == "status":
                note_status(leaderless, response.status)
            if self._patience.is_over(leaderless):
                raise ConnectionLost(f"{node.endpoint} knows no leader of {list(leaderless)}")

    # -------------------------------------------------------------------------------------- events

    def _add_partitions(self, layout: messaging_pb2.PartitionsAdded) -> None:
        if layout.partition_epoch <= self._layout.partition_epoch:
            return
        self._layout = layout
        count = max((growth.partition_count for growth in layout.growths), default=0)
        for partition in range(len(self._positions), count):
            self._positions[partition] = FetchPosition(0, None)
            self._put(PartitionFound(partition), 0)
        self._connection.refresh_soon(self._route)

    def _take(self, response: OpaqueReadResponse, boundaries: Mapping[int, int]) -> None:
        kind = response.WhichOneof("event")
        if kind == "delivery":
            self._take_delivery(response.delivery)
        elif kind == "end_of_partition":
            end = response.end_of_partition
            at = self._positions[end.partition]
            at.next_offset = max(at.next_offset, end.next_offset)
            if not end.HasField("error") and end.partition in boundaries:
                at.passed = boundaries[end.partition]
            elif not end.HasField("error"):
                self._end(end.partition)
            elif not at.ended:
                at.ended = True
                self._put(_located(end.error, f"partition {end.partition}"), 0)
        elif kind == "record_skipped":
            skipped = response.record_skipped
            at = self._positions[skipped.partition]
            at.next_offset = max(at.next_offset, skipped.next_offset)
            where = f"partition {skipped.partition}, offset {skipped.offset}"
            self._put(Skipped(skipped.partition, skipped.offset, _located(skipped.error, where)), 0)

    def _take_delivery(self, delivery: OpaqueDelivery) -> None:
        at = self._positions[delivery.partition]
        first, next_offset = at.next_offset, delivery.next_offset
        if next_offset <= first or at.ended:
            return
        if at.until is not None:
            next_offset = min(next_offset, at.until)
        at.next_offset = next_offset
        self._put(Fetched(delivery, first, next_offset), len(delivery.batch))

    def _end(self, partition: int) -> None:
        at = self._positions[partition]
        if not at.ended:
            at.ended = True
            self._put(partition, 0)

    def _unfinished(self, partitions: Sequence[int]) -> list[int]:
        """Also ends those that have reached `until` without having been told so."""
        for partition in partitions:
            at = self._positions[partition]
            if at.until is not None and at.next_offset >= at.until:
                self._end(partition)
        return [partition for partition in partitions if not self._positions[partition].ended]

    def _request(
        self, partitions: Sequence[int], boundaries: Mapping[int, int]
    ) -> messaging_pb2.ReadRequest:
        return messaging_pb2.ReadRequest(
            topic=self._route.name,
            topic_id=self._route.topic_id,
            partitions=[
                messaging_pb2.ReadPartition(
                    partition=partition,
                    start=messaging_pb2.StartPosition(
                        offset=self._positions[partition].next_offset
                    ),
                    until_offset=boundaries.get(partition, self._positions[partition].until),
                )
                for partition in partitions
            ],
            max_message_bytes=self._max_message_bytes,
            follow=self._follow and not boundaries,
            partition_epoch=self._layout.partition_epoch,
            accept_codecs=[records_pb2.CODEC_ZSTD],
        )

    def _put(self, event: Event, size: int) -> None:
        self._events.append((event, size))
        self._buffered_bytes += size
        self._tell()

    def _tell(self) -> None:
        self._changed.set()
        self._changed.clear()

    def _task_failed(self, name: str, error: BaseException) -> None:
        """A bug of ours: nothing more comes of those partitions, and the reader must hear of it."""
        for at in self._positions.values():
            at.ended = True
        self._put(QuorumqError(f"{name} failed: {error!r}", reason="INTERNAL"), 0)
        asyncio.get_running_loop().call_exception_handler(
            {"message": f"{name} failed", "exception": error}
        )


def _refused_of(partitions: Sequence[int], error: QuorumqError) -> list[int]:
    """Which of a request's partitions the refusal is about, if it names any."""
    fields = [field for field, _ in error.violations]
    return [
        partition
        for number, partition in enumerate(partitions)
        if any(field.startswith(f"partitions[{number}].") for field in fields)
    ]


def _located(told: errors_pb2.Error, where: str) -> QuorumqError:
    error = from_message(told)
    error.message = f"{where}: {error.message}"
    return error


def note_status(leaderless: dict[int, None], status: messaging_pb2.PartitionStatus) -> None:
    """Other trouble passes where it is."""
    if from_message(status.error).reason == "NO_LEADER":
        leaderless[status.partition] = None
    else:
        leaderless.pop(status.partition, None)


class Responses[R]:
    """What a node says on a stream. One that says nothing for `silence_s_max()` while somebody
    waits counts as lost. `close` it in the end.

    One timer a stream: to begin and end one for each response took longer than to read it. Silence
    is counted in its rings: while the program blocks the event loop, the node is not to blame."""

    def __init__(
        self,
        stream: ResponseStream[R],
        node: NodeConnection,
        *,
        silence_s_max: Callable[[], float] = lambda: SILENCE_S_MAX,
    ) -> None:
        self._stream = stream
        self._node = node
        self._silence_s_max = silence_s_max
        self._looks: int | None = None  # since somebody waits
        self.is_silent = False
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(silence_s_max() / _LOOKS, self._look)

    def limit_silence(self, silence_s_max: Callable[[], float]) -> None:
        self._silence_s_max = silence_s_max
        self._timer.cancel()
        self._look()

    async def next(self) -> R | None:
        """None at the end of the stream. Raises ConnectionLost, CallFailed."""
        self._looks = 0
        try:
            return await anext(self._stream)
        except StopAsyncIteration:
            return None
        except CallFailed:
            if self.is_silent:
                why = f"{self._node.endpoint} was silent for {self._silence_s_max():g} s"
                raise ConnectionLost(why) from None
            raise
        finally:
            self._looks = None

    def close(self) -> None:
        self._timer.cancel()
        self._stream.cancel()

    def _look(self) -> None:
        if self._looks is not None:
            self._looks += 1
        if self._looks == _LOOKS:
            self.is_silent = True
            self._stream.cancel()
        else:
            self._timer = self._loop.call_later(self._silence_s_max() / _LOOKS, self._look)
