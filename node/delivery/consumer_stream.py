"""Implements what the Consume streams of queue and stream subscriptions have in common.

ConsumerStream sends the responses in order, with flow control. ConsumerSession runs its tasks, and
handles the requests that do not depend on the kind of subscription.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

from cluster.buffers import Buffer
from cluster.pump import Wait
from cluster.tasks import TaskGroup
from node.base.read_ahead import ReadAheadBudget
from node.base.rpc.call import Call, Send
from node.base.rpc.errors import RequestRefused, bad_request, check_within, reason_of
from node.delivery.deferred_answers import DeferredAnswers
from node.log.read.reviews import IdleReviews
from node.store.metadata.partition_router import PartitionRouter, no_partition
from node.store.metadata.topics.model import Subscription, Topic
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.errors_pb2 import Error

HEARTBEAT_INTERVAL_MS_MAX = 15_000
WINDOW_RECORDS_MAX = 100_000
WINDOW_BYTES = 64 << 20
SESSION_TIMEOUT_MS_MIN = 5_000
SESSION_TIMEOUT_MS_MAX = 3_600_000
_OUT_BYTES_MAX = 2 << 20  # of the deliveries that are buffered or being written
_UNCONTESTED_BYTES_MAX = 16 << 10  # replaces that limit while the node is short of memory
_OUT_MESSAGES_MAX = 1_000  # other buffered messages
_BATCH_FRAMING_BYTES = 8  # at most, for its tag and length and the longer length of its delivery
# So many Settled of this size can share a response, and still fit into the smallest message.
_MERGED_MAX = 64
_MERGED_BYTES_MAX = 512
_REVIEW_COST = 5  # This limits a turn of the event loop to 100 heartbeats.
_SHUTTING_DOWN = "the node is shutting down: consume through another one"


class SessionRequest(NamedTuple):
    """Holds a validated OpenSession. `consumer` describes the consumer to its leaders."""

    opened: pb.OpenSession
    topic: Topic
    subscription: Subscription
    consumer: own.OpenConsumer
    partitions: list[int]


@dataclass(eq=False)
class ConsumerStream:
    """Buffers responses, and adds heartbeats and notices about the node and its `partitions`.

    `count_error` receives the reason of each partition error. `hold_ms` is how long the consumer
    keeps its records without a heartbeat. A Settled shares the message of the next delivery if both
    fit into `attach_within_bytes`. With `merges_settled`, consecutive small ones share a message.
    """

    call: Call
    write: Send[wire.ConsumeResponse]
    draining: asyncio.Event
    wall_ms: Callable[[], int]
    count_error: Callable[[str], None]
    hold_ms: int
    partitions: Sequence[int]
    lacks_leader: Callable[[int], bool]
    read_ahead: ReadAheadBudget
    reviews: WeakValueDictionary[int, IdleReviews]  # of the node, by heartbeat interval
    attach_within_bytes: int = 0
    merges_settled: bool = False
    attaches_many: bool = False  # A delivery can carry several answers.

    def __post_init__(self) -> None:
        # Half of a lease may be over when this node is lost, and the consumer notices that after
        # two intervals. The last sixth is for going to another node.
        self.interval_ms = min(
            max(self.hold_ms, SESSION_TIMEOUT_MS_MIN) // 6, HEARTBEAT_INTERVAL_MS_MAX
        )
        self._failing: dict[int, bool] = {}  # partitions with an error; True for a warning
        self._out: deque[tuple[wire.ConsumeResponse, int]] = deque()  # with the bytes of its batch
        self._out_bytes = 0
        self._out_messages = 0  # the responses in `_out` that have no batch
        self._refused: RequestRefused | None = None
        self._ignores_errors = False
        self._has_ended = False
        self._woken = asyncio.Event()
        self._written = asyncio.Event()
        self._is_silent = True  # Nothing has been written since the last `_review`.
        self._was_leaderless = False
        self.answers = DeferredAnswers(self._send_settled, shares_delivery=self.attaches_many)

    @property
    def attaches_settled(self) -> bool:
        return self.attach_within_bytes > 0

    def send(self, **event: Any) -> None:
        response = wire.ConsumeResponse(**event)
        self._append(response, len(response.delivery.batch))

    def send_delivery(self, delivery: wire.Delivery, large_batch: Buffer | None) -> Wait | None:
        """Sends a lease, together with answers that are deferred or have not been written yet."""
        response = wire.ConsumeResponse()
        response.delivery.CopyFrom(delivery)
        # Measuring a message copies it, so a large batch is added last.
        reserved_bytes = len(large_batch) + _BATCH_FRAMING_BYTES if large_batch else 0
        if answers := self.answers.for_delivery():
            if not self._attach(answers, response, reserved_bytes):
                for settled in answers:
                    self._send_settled(settled)
        elif self._out and self.attaches_settled:
            last, _ = self._out[-1]
            is_single = last.HasField("settled") and not last.more_settled
            if is_single and self._attach([last.settled], response, reserved_bytes):
                self._out.pop()
                self._out_messages -= 1
        if large_batch:
            response.delivery.batch = bytes(large_batch)
        self._append(response, len(large_batch or delivery.batch))
        return self.until_deliveries_drain if self._out_bytes > _UNCONTESTED_BYTES_MAX else None

    def _attach(
        self, answers: list[pb.Settled], response: wire.ConsumeResponse, reserved_bytes: int
    ) -> bool:
        """Adds the answers to a delivery. Returns False instead if it would become too large."""
        response.attached_settled.CopyFrom(answers[0])
        for settled in answers[1:]:
            response.more_settled.add().CopyFrom(settled)
        fits = response.ByteSize() + reserved_bytes <= self.attach_within_bytes
        if not fits:
            response.ClearField("attached_settled")
            response.ClearField("more_settled")
        return fits

    def _append(self, response: wire.ConsumeResponse, size: int) -> None:
        self._out_bytes += size
        self.read_ahead.counters.read_ahead_bytes_now += size
        if not size:
            self._out_messages += 1
        self._out.append((response, size))
        self._woken.set()

    def _send_settled(self, settled: pb.Settled) -> None:
        last = self._out[-1][0] if self.merges_settled and self._out else None
        if (
            last is not None
            and last.HasField("settled")
            and len(last.more_settled) < _MERGED_MAX
            and max(last.settled.ByteSize(), settled.ByteSize()) <= _MERGED_BYTES_MAX
        ):
            last.more_settled.append(settled)
        else:
            self.send(settled=settled)

    def send_status(self, partition: int, error: Error | None = None) -> None:
        """Reports a partition's error, or without one that it has recovered."""
        if error is None:
            self._failing.pop(partition, None)
        else:
            self.count_error(reason_of(error))
            self._failing[partition] = False
        self.send(status=wire.PartitionStatus(partition=partition, error=error))

    async def until_deliveries_drain(self) -> None:
        """Returns when the connection can accept more records."""
        while self._out_bytes > _UNCONTESTED_BYTES_MAX and (
            self._out_bytes > _OUT_BYTES_MAX or self.read_ahead.is_scarce
        ):
            self._written.clear()
            await self._written.wait()

    async def until_responses_drain(self) -> None:
        """Returns when the consumer has read most responses. This blocks one that never reads."""
        while self._out_messages > _OUT_MESSAGES_MAX:
            self._written.clear()
            await self._written.wait()

    # --- ending, heartbeats and writing ----------------------------------------------------------

    def refuse(self, refused: RequestRefused) -> None:
        """Ends the stream with the first such error, after the buffered responses."""
        self.answers.stop()
        if not self._ignores_errors:
            self._refused = self._refused or refused
            self._woken.set()

    def close(self) -> None:
        """Ignores further errors, because the consumer is closing its session."""
        self.answers.stop()
        self._ignores_errors = True

    def end(self) -> None:
        """Ends the stream without an error, after the buffered responses."""
        self.answers.stop()
        self._has_ended = True
        self._woken.set()

    def release(self) -> None:
        """Stops counting the unwritten deliveries, once no task can add to them."""
        self.read_ahead.counters.read_ahead_bytes_now -= self._out_bytes
        self._out_bytes = 0

    async def follow_draining(self) -> None:
        await self.draining.wait()
        self.send(go_away=wire.GoAway(grace_ms=0))
        self.refuse(RequestRefused("NODE_DRAINING", _SHUTTING_DOWN))

    @contextmanager
    def sending_heartbeats(self) -> Iterator[None]:
        """Ensures that the consumer receives a message in every heartbeat interval.

        Streams with the same interval share a timer, because waking the node and gRPC's threads
        costs more than a heartbeat.
        """
        reviews = self.reviews.setdefault(self.interval_ms, IdleReviews(self.interval_ms / 2000))
        reviews.add(self._review)
        try:
            yield
        finally:
            reviews.remove(self._review)

    def _review(self) -> int:
        """Sends a heartbeat and warnings if they are due. Returns its cost for IdleReviews."""
        is_leaderless = all(map(self.lacks_leader, self.partitions))
        # Two checks in a row rule out an ordinary election.
        if self._was_leaderless and is_leaderless:
            self._warn_leaderless()
        self._was_leaderless = is_leaderless
        self._withdraw_warnings()
        if self._is_silent and not self._out:
            self.send(heartbeat=wire.Heartbeat(sent_at_ms=self.wall_ms()))
        self._is_silent = True
        return _REVIEW_COST + len(self._failing)

    def _warn_leaderless(self) -> None:
        """Warns that this node may be cut off while leaders time the consumer out. Requests that
        wait for a leader would fail too late for it to move to another node."""
        text = "this node knows no leader of the partition, and may be cut off: try another node"
        error = RequestRefused("NO_LEADER", text).error
        for partition in self.partitions:
            if partition not in self._failing:
                self.send_status(partition, error)
                self._failing[partition] = True

    def _withdraw_warnings(self) -> None:
        """Reports the recovery of warned partitions. The session withdraws its own errors."""
        for partition, is_warning in list(self._failing.items()):
            if is_warning and not self.lacks_leader(partition):
                self.send_status(partition)

    async def write_all(self) -> None:
        """Returns when the stream ends, or raises the error that ends it."""
        while True:
            while self._out:
                response, size = self._out.popleft()
                if not size:
                    self._out_messages -= 1
                self._is_silent = False
                await self.write(response)
                del response  # An idle stream would keep the batch in memory.
                self._out_bytes -= size
                self.read_ahead.counters.read_ahead_bytes_now -= size
                self._written.set()
            if self._refused is not None:
                raise self._refused
            if self._has_ended:
                return
            self._woken.clear()
            await self._woken.wait()


class ConsumerSession(ABC):
    """Serves one Consume stream on the node that holds its connection."""

    def __init__(
        self, request: SessionRequest, stream: ConsumerStream, router: PartitionRouter
    ) -> None:
        self._opened = request.opened
        self._topic = request.topic
        self._consumer = request.consumer
        self._stream = stream
        self._router = router
        self._is_all_paused = False  # This includes partitions that are added later.
        self._tasks = TaskGroup("consume")

    async def run(self, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        """Returns when the consumer ends its side. Raises RequestRefused if the session is lost."""
        if self._stream.draining.is_set():  # An Opened would reset the consumer's backoff.
            raise RequestRefused("NODE_DRAINING", _SHUTTING_DOWN)
        opened = pb.Opened(
            session_id=self._consumer.session_id,
            topic_id=self._topic.topic_id,
            subscription_id=self._consumer.subscription_id,
            session_timeout_ms=self._consumer.session_timeout_ms,
            node_id=self._router.node_id,
            heartbeat_interval_ms=self._stream.interval_ms,
            sent_at_ms=self._stream.wall_ms(),
        )
        self._stream.send(opened=opened)
        try:
            await self._serve(requests)
        finally:
            self._stream.release()

    async def _serve(self, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        async with self._tasks as tasks:
            self._start(tasks, requests)
            tasks.start(self._stream.follow_draining(), name="draining")
            try:
                with self._stream.sending_heartbeats():
                    await self._stream.write_all()
            finally:
                self._stop()

    @abstractmethod
    def _start(self, tasks: TaskGroup, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        """Starts the tasks that read the requests and deliver records."""

    def _stop(self) -> None:
        self._tasks.cancel()

    def _topic_grew(self, topic: Topic, added: range, flow: FlowControl) -> None:
        self._topic = topic
        if self._is_all_paused:
            flow.pause(added, is_paused=True)

    def _control_flow(self, request: pb.ConsumeRequest, flow: FlowControl) -> None:
        """Handles any request but a settlement, a commit or a close. Raises RequestRefused."""
        match request.WhichOneof("command"):
            case "set_window":
                window = request.set_window
                flow.set_window(checked_window(window.window_records), window.window_bytes)
            case "pause" | "resume" as command:
                named = getattr(request, command).partitions
                existing = range(self._topic.partitions)
                is_paused = command == "pause"
                if not named:
                    self._is_all_paused = is_paused
                partitions = [number for number in named or existing if number in existing]
                flow.pause(partitions, is_paused)
            case "open":
                raise bad_request("open", "comes first, and only once")
            case command if command != "heartbeat":
                raise bad_request("command", "is missing, or of a newer version than this node's")


class FlowControl(Protocol):
    """Limits what a consumer receives."""

    def set_window(self, records: int, size: int, /) -> None:
        """Changes the window. A size of 0 keeps the present number of bytes."""

    def pause(self, partitions: Iterable[int], is_paused: bool) -> None:
        """Stops or resumes the delivery from these partitions."""


def checked_window(records: int, field: str = "window_records") -> int:
    if records > WINDOW_RECORDS_MAX:
        raise bad_request(field, f"{records} is above {WINDOW_RECORDS_MAX}")
    return records


def check_session_timeout(field: str, timeout_ms: int) -> None:
    check_within(field, timeout_ms, SESSION_TIMEOUT_MS_MIN, SESSION_TIMEOUT_MS_MAX)


def requested_partitions(named: Iterable[int], topic: Topic) -> list[int]:
    """Returns the named partitions without repeats, by default all. Raises RequestRefused."""
    wanted = list(dict.fromkeys(named))
    for partition in wanted:
        if partition >= topic.partitions:
            raise no_partition(topic, partition)
    return wanted or list(range(topic.partitions))
