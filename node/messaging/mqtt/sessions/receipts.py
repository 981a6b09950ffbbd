"""Stores the QoS 2 messages of a persistent session's client exactly once.

A *receipt* marks a packet id as received in the session. It is stored in one transaction with the
message's copies for its subscribers. The next connection fences that transaction and waits for its
outcome, so it finds the id if and only if the copies are stored.

A transaction keeps its participants loaded, so one for thousands of sessions would exhaust memory.
The copies of such a *wide* message go first, with a dedup id that a repeat gets again.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from cluster.api import RandomSource
from cluster.tasks import TaskGroupClosing
from node.base.background.timing import RETRY_S, retry
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.log.produce.send_queues import draining
from node.messaging.mqtt.routing.matching import SLICE_QUEUES
from node.messaging.mqtt.sessions.calls import SessionContext
from node.messaging.mqtt.sessions.names import SESSION_PREFIX
from node.messaging.mqtt.sessions.writer import ProgressWriter
from node.messaging.routing.awaited_copies import store_copies
from node.messaging.routing.copies import CopySender
from node.messaging.routing.router import Route, RoutedQueue
from node.messaging.routing.submission import RoutedMessage
from node.messaging.transactions.coordinators import Caller
from node.messaging.transactions.steps import StepRunner, commit_with_retries
from node.messaging.transactions.work import PlannedBatch
from node.partition.commands import TransactionRef
from node.partition.coordinator.rows import session_key
from node.store.metadata.partition_router import topic_deleted
from node.store.metadata.topics.model import Topic
from node.store.replica import codec
from node.v1 import mqtt_sessions_pb2 as pb
from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import transactions_pb2 as transactions
from quorumq.v1.records_pb2 import Record

TRANSACTION_QUEUES_MAX = 256
_TRANSACTIONS_MAX = 64  # that a node runs at a time
_BATCH_MESSAGES_MAX = 1_000
_BATCH_BYTES_MAX = 4 << 20
_TIMEOUT_S = 60.0
_PRINCIPAL = "$mqtt"
_TEMPORARY_CAUSES = (
    errors.REASON_NO_LEADER,
    errors.REASON_NOT_LEADER,
    errors.REASON_THROTTLED,
    errors.REASON_TRANSACTION_TIMED_OUT,
    errors.REASON_NODE_DRAINING,
)


class ReceiptStore:
    """Runs the transactions of all sessions of a node. Its methods raise RequestRefused."""

    def __init__(
        self, context: SessionContext, steps: StepRunner, copies: CopySender, random: RandomSource
    ) -> None:
        self._context = context
        self._steps = steps
        self._copies = copies
        self._random = random
        self._running = asyncio.Semaphore(_TRANSACTIONS_MAX)
        # Reusable rows of the transaction coordinators: (name, number of the last transaction).
        self._idle_rows: list[tuple[str, int]] = []

    async def commit(
        self, topic: Topic, receipt: pb.MqttReceipt, messages: Sequence[RoutedMessage]
    ) -> None:
        """Stores the messages, and the receipt in the session of `topic`, or nothing."""
        stage = partial(self._stage, topic.group_ids[0], receipt)
        receipt_batch = PlannedBatch(topic, 0, b"", is_keyed=False, write=stage)
        deadline = Deadline(_TIMEOUT_S)
        async with self._running:
            attempt = partial(self._transact, receipt_batch, messages, deadline)
            await retry(attempt, deadline, on=RequestRefused, when=_may_begin_again)

    async def store_deduplicated(self, messages: Sequence[RoutedMessage]) -> None:
        """Stores a slice at a time, each with a deadline of its own. A queue that refuses its copy
        does not keep it from the others, and its refusal is raised at the end."""
        refusal = None
        part = list[RoutedMessage]()
        count = 0
        for number, message in enumerate(messages, 1):
            part.append(message)
            count += len(message.route.topic_ids)
            if count >= SLICE_QUEUES or number == len(messages):
                deadline = Deadline(_TIMEOUT_S)
                store = partial(self._store_slice, part, deadline)
                refusal = await retry(store, deadline, on=RequestRefused) or refusal
                part = []
                count = 0
        if refusal is not None:
            raise refusal

    async def _store_slice(
        self, messages: Sequence[RoutedMessage], deadline: Deadline
    ) -> RequestRefused | None:
        """Raises a temporary failure, and returns a final one."""
        failures = list(filter(None, await store_copies(self._copies, messages, deadline)))
        for failure in failures:
            if failure.is_temporary:
                raise failure
        return failures[0] if failures else None

    async def _transact(
        self, receipt_batch: PlannedBatch, messages: Sequence[RoutedMessage], deadline: Deadline
    ) -> None:
        """Runs one transaction, and retries its request until the outcome is known."""
        row, number = self._idle_rows.pop() if self._idle_rows else (self._new_row(), 0)
        step = transactions.TransactRequest(
            session=row,
            number=number + 1,
            end=transactions.TRANSACTION_END_COMMIT,
            timeout_ms=int(2 * _TIMEOUT_S * 1000),
        )
        caller = Caller(session_key(_PRINCIPAL, row))
        transact = partial(self._steps.transact, drops_deleted=True, planned=[receipt_batch])
        attempt = partial(transact, caller, step, messages, deadline)
        response = await commit_with_retries(attempt, deadline, RETRY_S)
        if response.state == transactions.TRANSACTION_STATE_COMMITTED:
            self._idle_rows.append((row, step.number))

    def _new_row(self) -> str:
        return f"{self._random.randrange(0, 1 << 128):032x}"

    async def _stage(
        self,
        group_id: int,
        receipt: pb.MqttReceipt,
        ref: TransactionRef,
        _number: int,
        deadline: Deadline,
        commits: bool,
    ) -> None:
        """Writes the receipt as a part of the transaction. It is the `write` of a PlannedBatch."""
        staging = pb.MqttStaging(receipt=receipt, commits=commits)
        staging.transaction.MergeFromString(codec.encode_transaction(ref))
        await self._context.router.ask(group_id, self._context.calls.stage, staging, deadline)


def _may_begin_again(refused: RequestRefused) -> bool:
    return refused.reason == "TRANSACTION_ABORTED" and refused.error.cause in _TEMPORARY_CAUSES


class _Publication(NamedTuple):
    packet_id: int
    copies: Sequence[RoutedMessage]
    stored: asyncio.Future[None]


class Inbox:
    """Follows the QoS 2 messages of one connection, and stores them in the order of arrival.

    A PUBLISH puts its packet id into `_pending`. Once the message is stored, the id moves to
    `_received`, and the client gets PUBREC. Its PUBREL removes the id, and is answered when the
    `ProgressWriter` has stored a report of that. After `fail`, every new packet is refused.
    """

    __slots__ = (
        "_context",
        "_epoch",
        "_failure",
        "_inherited",
        "_on_idle",
        "_pending",
        "_received",
        "_received_count",
        "_releasing",
        "_store",
        "_topic_id",
        "_waiting",
        "_writer",
    )

    def __init__(
        self,
        context: SessionContext,
        store: ReceiptStore,
        writer: ProgressWriter,
        topic_id: str,
        state: pb.MqttSessionState,
    ) -> None:
        self._context = context
        self._store = store
        self._writer = writer
        self._topic_id = topic_id
        self._epoch = state.epoch
        self._received_count = state.received_count  # of all receipts that the session has stored
        self._received = set(state.received)  # stored packet ids that await their PUBREL
        # The packet ids that came from a backup or a mirror, and may be outdated.
        self._inherited = set(state.received if state.is_inherited else ())
        self._pending: dict[int, asyncio.Future[None]] = {}  # messages being stored, by packet id
        self._releasing: dict[asyncio.Future[bool], None] = {}  # These wait for a stored report.
        self._waiting: deque[_Publication] | None = None  # while a task stores them
        self._failure: RequestRefused | None = None
        self._on_idle: Callable[[], None] | None = None

    def has_received(self, packet_id: int, is_duplicate: bool) -> bool:
        """Returns whether a PUBLISH with this DUP flag repeats an earlier one. Without the flag, it
        first forgets a packet id that came from a backup or a mirror."""
        if not is_duplicate and packet_id in self._inherited:
            # The client has released the id after the backup or the mirror's last entry.
            self._inherited.remove(packet_id)
            self._received.discard(packet_id)
        return packet_id in self._received or packet_id in self._pending

    def receive(self, packet_id: int, copies: Sequence[RoutedMessage]) -> asyncio.Future[None]:
        """Stores the copies of a message behind earlier ones, unless it is a repeat."""
        if (stored := self._pending.get(packet_id)) is not None:
            return stored
        stored = asyncio.get_running_loop().create_future()
        if self._failure is not None:
            _fail(stored, self._failure)
        elif packet_id in self._received:
            stored.set_result(None)
        else:
            self._pending[packet_id] = stored
            if self._waiting is not None:
                self._waiting.append(_Publication(packet_id, copies, stored))
                return stored
            self._waiting = deque([_Publication(packet_id, copies, stored)])
            try:
                self._context.tasks.start(self._run(self._waiting), name="session receipts")
            except TaskGroupClosing:
                self.fail(draining())
        return stored

    def release(self, packet_id: int) -> asyncio.Future[bool]:
        """Handles PUBREL. The result is whether the packet id was known."""
        released: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._releasing[released] = None
        if (stored := self._pending.get(packet_id)) is None:
            self._release(packet_id, released)
        else:  # The client has not waited for the PUBREC.
            stored.add_done_callback(lambda _stored: self._release(packet_id, released))
        return released

    def when_idle(self, callback: Callable[[], None]) -> None:
        if self._waiting is None:
            callback()
        else:
            self._on_idle = callback

    def fail(self, why: RequestRefused) -> None:
        """Fails all that waits, except the transaction in flight. If that commits, its messages
        must still go to live subscribers, because their repeats would not."""
        self._failure = self._failure or why
        while self._waiting:
            _fail(self._pending.pop(self._waiting.popleft().packet_id), why)
        for released in self._releasing:
            _fail(released, why)
        self._releasing.clear()

    def _release(self, packet_id: int, released: asyncio.Future[bool]) -> None:
        if self._failure is not None:
            self.fail(self._failure)
            return
        is_known = packet_id in self._received
        self._received.discard(packet_id)
        self._inherited.discard(packet_id)
        # Even an unknown id waits, since an earlier PUBREL of it may not be durable yet.
        report = self._writer.now(partial(self._released, released, is_known))
        report.forgotten.append(packet_id)

    def _released(self, released: asyncio.Future[bool], is_known: bool) -> None:
        self._releasing.pop(released, None)
        if not released.done():
            released.set_result(is_known)

    async def _run(self, waiting: deque[_Publication]) -> None:
        try:
            while waiting and self._failure is None:
                await self._store_batch(_next_batch(waiting))
        finally:
            self._waiting = None
        if self._on_idle is not None:
            self._on_idle()

    async def _store_batch(self, batch: Sequence[_Publication]) -> None:
        try:
            await self._commit(batch)
        except RequestRefused as refused:
            await self._refuse(batch, refused)
            return
        self._received_count += len(batch)
        for publication in batch:
            self._pending.pop(publication.packet_id, None)
            self._received.add(publication.packet_id)
            if not publication.stored.done():
                publication.stored.set_result(None)

    async def _refuse(self, batch: Sequence[_Publication], refused: RequestRefused) -> None:
        """Handles a failed batch. It ends the connection if a later one may succeed, and otherwise
        halves the batch to find the messages at fault."""
        if refused.error.cause == errors.REASON_QUOTA:
            refused = RequestRefused("QUOTA", refused.error.message, retriable=False)
        if refused.error.cause == errors.REASON_STALE_GENERATION:
            self._writer.end(RequestRefused("STALE_GENERATION", refused.error.message))
        elif refused.is_temporary or refused.reason == "TRANSACTION_ABORTED":
            self._writer.end(refused)  # The next connection finds out what has been stored.
        elif len(batch) > 1 and self._failure is None:
            # A client never repeats a refused message, so only those at fault may be refused.
            middle = len(batch) // 2
            await self._store_batch(batch[:middle])
            await self._store_batch(batch[middle:])
            return
        for publication in batch:
            self._pending.pop(publication.packet_id, None)
            _fail(publication.stored, refused)

    async def _commit(self, batch: Sequence[_Publication]) -> None:
        if self._failure is not None:
            raise self._failure
        if (topic := self._context.router.catalog.topic_by_id(self._topic_id)) is None:
            raise topic_deleted()
        messages = [
            copy for publication in batch for copy in publication.copies if copy.route.is_routed
        ]
        if _is_wide(messages):
            # All earlier messages have receipts, so a repeat of this one meets the same count.
            dedup_id = f"{self._topic_id}/{self._received_count}/{batch[0].packet_id}"
            sessions, messages = _split_off_sessions(messages, dedup_id)
            await self._store.store_deduplicated(sessions)
        packet_ids = [publication.packet_id for publication in batch]
        if messages:
            receipt = pb.MqttReceipt(epoch=self._epoch, packet_ids=packet_ids)
            await self._store.commit(topic, receipt, messages)
        elif self._failure is None:  # Without copies, a progress report can store the receipt.
            marked: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self._releasing[marked] = None
            report = self._writer.now(partial(self._released, marked, True))
            report.received += packet_ids
            await marked
        else:
            raise self._failure


def _fail(future: asyncio.Future[None] | asyncio.Future[bool], why: RequestRefused) -> None:
    if not future.done():
        future.set_exception(RequestRefused.from_error(why.error))
        future.exception()  # The connection may have gone.


def _is_wide(messages: Sequence[RoutedMessage]) -> bool:
    return len({one for copy in messages for one in copy.route.topic_ids}) > TRANSACTION_QUEUES_MAX


def _next_batch(waiting: deque[_Publication]) -> list[_Publication]:
    """Takes the messages of one transaction. One that is too wide for that stays alone."""
    batch = list[_Publication]()
    topic_ids = set[str]()
    size = 0
    while waiting and len(batch) < _BATCH_MESSAGES_MAX and size < _BATCH_BYTES_MAX:
        for route, data, _ in waiting[0].copies:
            topic_ids.update(route.topic_ids)
            size += len(data) * len(route.destinations)
        if batch and len(topic_ids) > TRANSACTION_QUEUES_MAX:
            break
        batch.append(waiting.popleft())
    return batch


def _split_off_sessions(
    messages: Sequence[RoutedMessage], dedup_id: str
) -> tuple[list[RoutedMessage], list[RoutedMessage]]:
    """Returns the copies for sessions, which get the dedup id, and the others."""
    sessions = []
    others = []
    for route, data, _ in messages:
        if queues := list(filter(_is_session, route.destinations)):
            # A client that gives up a message may use its packet id for another one.
            checksum = zlib.crc32(Record.FromString(data).value)
            field = Record(dedup_id=f"{dedup_id}/{checksum:x}").SerializeToString()
            sessions.append(RoutedMessage(Route(route.exchange, queues), data + field, True))
        if queues := [one for one in route.destinations if not _is_session(one)]:
            others.append(RoutedMessage(Route(route.exchange, queues), data))
    return sessions, others


def _is_session(queue: RoutedQueue) -> bool:
    return queue.target is None and queue.resource.partition("/")[2].startswith(SESSION_PREFIX)
