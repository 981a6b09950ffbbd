"""Transactions, which send records, acknowledge records and commit positions, all or nothing.

The work is buffered, so a short transaction is a single request. One task sends the steps in order.
It outlives a cancelled caller, because consumers must learn how the transaction has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from types import TracebackType
from typing import Self

from quorumq import methods
from quorumq.arguments import (
    Duration,
    check_name,
    milliseconds,
    names_arguments,
    seconds,
    wrong_type,
)
from quorumq.checking import as_bytes, check_record_types, checked_record
from quorumq.connection import Connection
from quorumq.consumed import RELEASE, Action, cut_reason
from quorumq.errors import (
    BY_REASON,
    Closed,
    FailedPrecondition,
    QuorumqError,
    TransactionAborted,
    TransactionOutcomeUnknown,
)
from quorumq.records import Headers, RecordOptions
from quorumq.transaction_inputs import Acknowledgeable, TransactionInputs
from quorumq.transaction_owners import ABORT_AWAITED_S, TransactionOwner, TransactionOwners
from quorumq.transaction_steps import StepBuffer
from quorumq.v1 import messaging_pb2
from quorumq.v1 import transactions_pb2 as pb
from quorumq.values import Value, encode_value
from quorumq.wire import framed_record, keyed_heads, plain_head

TIMEOUT_MS_MIN, TIMEOUT_MS_MAX = 1_000, 3_600_000
ANNOUNCED_AFTER_S = 1.0
OUTCOME_KEPT_S = 300.0  # A later answer could come from a cluster that forgot the transaction.
_PARTITIONS_MAX = 1 << 32
_COMMITTED = (pb.TRANSACTION_STATE_COMMITTED, pb.TRANSACTION_STATE_COMMITTING)
_UNFINISHED = (pb.TRANSACTION_STATE_COMMITTING, pb.TRANSACTION_STATE_ABORTING)
# Besides retriable errors, these causes say nothing against the transaction's content.
_PASSING_CAUSES = frozenset(
    {
        *("UNSPECIFIED", "LEASE_LOST", "STALE_GENERATION", "OPERATION_CONFLICT"),
        *("STALE_PARTITIONS", "PRODUCER_EXPIRED", "TRANSACTION_NOT_OPEN", "TRANSACTION_NOT_FOUND"),
        *("OUTCOME_UNKNOWN", "TIMEOUT", "CONNECTION_LOST", "UNREACHABLE"),
    }
)


class _Phase(Enum):
    NEW = auto()
    OPEN = auto()
    COMMIT_WANTED = auto()
    COMMIT_SENT = auto()  # From here on, only the cluster can say how it ends.
    IN_DOUBT = auto()
    COMMITTED = auto()
    ABORTED = auto()


_UNDECIDED = (_Phase.OPEN, _Phase.COMMIT_WANTED)


class Transaction:
    """Sends and acknowledges records atomically. Create it with `Client.transaction`.

    `async with` commits at the end of the block, and aborts if the block raises or is cancelled.
    Without a block, call `start`, and then `commit` or `abort`. A transaction cannot be reused.
    `send`, `publish`, `ack` and `set_positions` only buffer their work, and are not awaited.

    A worker that acknowledges its input and sends its output in one transaction stores that output
    exactly once:

    ```python
    await client.admin.create_topic("orders")
    await client.admin.create_topic("invoices")
    await client.admin.create_subscription("orders", "billing", kind="queue")
    await client.send("orders", b"2 teapots")

    async def bill(order):
        async with client.transaction() as tx:
            tx.ack(order)
            tx.send("invoices", b"invoice for " + order.value, key=order.key)
        consumer.stop()  # A service would keep running.

    async with client.consumer("orders", "billing") as consumer:
        await consumer.run(bill)
    print([record.value async for record in client.reader("invoices", follow=False)])
    ```

    ```text
    [b'invoice for 2 teapots']
    ```

    The end of the block can raise the errors of `commit`. This worker needs no retry loop for them:
    `run` reports the error and continues, and the input is redelivered unless the transaction
    committed. The handler can thus run twice, so its effects outside the broker must be idempotent.

    Calls on an aborted transaction raise TransactionAborted. Adding work before the start or after
    the commit raises Closed.

    Attributes:
        id: The id in `Admin.list_transactions`. It is empty until a node has responded.
        transactional_id: The name given to `Client.transaction`, or None.
    """

    def __init__(
        self,
        connection: Connection,
        owners: TransactionOwners,
        transactional_id: str | None,
        *,
        namespace: str,
        timeout_ms: Duration,
        commit_timeout_ms: Duration,
    ) -> None:
        check_name("transactional_id", "" if transactional_id is None else transactional_id)
        check_name("namespace", namespace)
        self._timeout_ms = milliseconds("timeout_ms", timeout_ms)
        if not TIMEOUT_MS_MIN <= self._timeout_ms <= TIMEOUT_MS_MAX:
            raise ValueError(
                f"timeout_ms is {TIMEOUT_MS_MIN} to {TIMEOUT_MS_MAX}, not {timeout_ms}"
            )
        self._retry_s = seconds("commit_timeout_ms", commit_timeout_ms)
        if not 0 < self._retry_s <= OUTCOME_KEPT_S:
            raise ValueError(
                f"commit_timeout_ms is 1 to {OUTCOME_KEPT_S * 1000:.0f}, not {commit_timeout_ms}"
            )
        self.id = ""
        self.transactional_id = transactional_id
        self._namespace = namespace
        self._connection = connection
        self._owners = owners
        self._owner: TransactionOwner | None = None
        self._loop = asyncio.get_running_loop()
        self._phase = _Phase.NEW
        self._buffer = StepBuffer()
        self._inputs = TransactionInputs()
        self._topics: dict[str, None] = {}
        self._sent_steps = 0  # including one without an answer
        self._deadline = 0.0
        self._commit_sent_at = 0.0
        self._error: QuorumqError | None = None
        self._is_abort_wanted = False
        self._timer: asyncio.TimerHandle | None = None
        self._sender: asyncio.Task[None] | None = None
        self._rollback: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()

    async def start(self) -> Self:
        """Begins the transaction and returns it. Entering its block calls this.

        With a transactional id, it waits for this client's previous transaction of that id. A
        client's first use of an id fences older processes and aborts their open transaction.
        """
        if self._phase is not _Phase.NEW:
            self._check_open()
            return self
        self._owner = await self._owners.borrow(
            self._namespace,
            self.transactional_id,
            on_close=self._client_closed,
            timeout_s=self._retry_s,
        )
        self._phase = _Phase.OPEN
        self._deadline = self._loop.time() + self._timeout_ms / 1000
        self._timer = self._loop.call_later(ANNOUNCED_AFTER_S, self._announce)
        return self

    def send(
        self,
        topic: str,
        value: Value,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        options: RecordOptions | None = None,
    ) -> None:
        """Buffers a record for a topic. Consumers receive it only if the transaction commits.

        The arguments are those of `Producer.put`. An error that only the cluster can detect, such
        as an unknown topic, aborts the transaction and is raised by a later call.
        """
        if self._phase is not _Phase.OPEN or self._connection.closed:
            self._check_open()
        if type(topic) is not str or topic not in self._topics:
            if not isinstance(topic, str):
                raise wrong_type("topic", "str", topic)
            self._topics[topic] = None
        if partition is not None:
            _check_partition(partition)
        if headers or options or timestamp_ms is not None or type(value) is not bytes:
            body = encode_value(value, self._connection.codec)
            framed = _framed(key, body, headers, timestamp_ms, options)
        elif key is None:
            framed = plain_head(len(value)) + value
        elif type(key) is bytes:
            head, middle = keyed_heads(len(key), len(value))
            framed = b"".join((head, key, middle, value))
        else:
            framed = _framed(key, value, (), None, None)
        self._buffer.reserve(len(framed)).add_record(topic, partition, framed)
        if self._buffer.sealed:
            self._send_soon()

    @names_arguments
    def publish(
        self,
        exchange: str,
        value: Value,
        *,
        routing_key: str = "",
        headers: Headers = (),
        key: bytes | None = None,
        priority: int = 0,
        ttl_ms: Duration | None = None,
        namespace: str = "default",
    ) -> None:
        """Buffers a message for an exchange, with the arguments of `Routing.publish`.

        The exchange "" routes to the queue that `routing_key` names. The transaction fails if
        that queue is missing, or if a direct exchange finds none. A fanout, topic or headers
        exchange discards a message that matches no queue.
        """
        self._check_open()
        for name, text in (("exchange", exchange), ("namespace", namespace)):
            if not isinstance(text, str):
                raise wrong_type(name, "str", text)
        record = checked_record(
            key=as_bytes("key", key),
            value=encode_value(value, self._connection.codec),
            headers=headers,
            timestamp_ms=None,
            dedup_id=None,
            options=RecordOptions(subject=routing_key, priority=priority, ttl_ms=ttl_ms),
        )
        self._buffer.reserve(record.ByteSize()).add_message(namespace, exchange, record)
        if self._buffer.sealed:
            self._send_soon()

    def ack(self, *records: Acknowledgeable) -> None:
        """Acknowledges consumed records, pulled records or receipts if the transaction commits.

        Call it before processing the records, so that an exception returns them for redelivery.
        They then belong to the transaction, and their own `ack`, `retry`, `release` and
        `dead_letter` have no effect. The transaction aborts if a lease is lost or the consumer
        closes before the commit.

        With a stream subscription, acknowledge every record, because the commit waits for all
        earlier records of the partition. An abort rewinds the partition.
        """
        if self._phase is not _Phase.ABORTED:
            self._check_open()
        for record in records:
            self._inputs.add(record)
        if self._phase is _Phase.ABORTED:
            self._inputs.aborted(RELEASE, "")
            self._check_open()

    @names_arguments
    def set_positions(
        self, topic: str, subscription: str, positions: Mapping[int, int], *, metadata: str = ""
    ) -> None:
        """Stores positions of a stream subscription if the transaction commits.

        `positions` maps each partition to the next offset to read, as `Reader.positions` does, and
        `metadata` is stored with them. An abort does not rewind a reader, so reopen it at the last
        committed positions.
        """
        self._check_open()
        self._inputs.set_positions(topic, subscription, positions, metadata)

    async def flush(self) -> None:
        """Sends the buffered records and waits until they are stored, without committing.

        Use it to bound the memory of a large transaction. Until the transaction ends, its stored
        records block the delivery of all later records of their partitions.

        Raises:
            TransactionAborted: The transaction has been aborted.
        """
        self._check_open()
        if self._buffer.current.items or not (self._sent_steps or self._buffer.sealed):
            self._buffer.seal()
        if sealed := self._buffer.sealed:
            last = sealed[-1]
            self._send_soon()
            while self._error is None and last in sealed:
                await self._changed.wait()
        if self._error is not None:
            raise self._error

    async def commit(self) -> None:
        """Commits the transaction and waits for the confirmation.

        Cancelling this call aborts the transaction, unless the commit has already been sent.

        Raises:
            TransactionAborted: Nothing takes effect. If the error is `retriable`, a new transaction
                may succeed. Do not reuse the records given to `ack`; they are redelivered.
            TransactionOutcomeUnknown: No confirmation arrived within `commit_timeout_ms`. The
                transaction takes effect entirely or not at all, so repeating it can store its
                records twice. The client keeps asking until five minutes after the commit, and
                calling `commit` again reports what it has learned.
        """
        if self._phase is _Phase.NEW or self._connection.inherited:
            self._check_open()
        if self._phase is _Phase.OPEN:
            self._enter(_Phase.COMMIT_WANTED)
            self._send_soon()
        try:
            while self._phase in (_Phase.COMMIT_WANTED, _Phase.COMMIT_SENT):
                await self._changed.wait()
        except asyncio.CancelledError:
            self._abort_for("the commit was cancelled", RELEASE)
            raise
        await self._await_rollback()
        if self._error is not None:
            raise self._error

    async def abort(self) -> None:
        """Discards the transaction, and releases the records given to `ack` for redelivery.

        Raises:
            Closed: The commit has already been sent.
        """
        if self._phase in (_Phase.COMMIT_SENT, _Phase.IN_DOUBT, _Phase.COMMITTED):
            raise Closed("the transaction cannot be aborted, because its commit has been sent")
        if self._phase is _Phase.NEW:
            return
        self._is_abort_wanted = True
        self._abort_for("the program aborted the transaction", RELEASE)
        await self._await_rollback()

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Commits the transaction, or aborts it if the block raised or was cancelled.

        An exception counts as a failed attempt for the records given to `ack`. A cancellation
        releases them.
        """
        if isinstance(error, Exception):
            self._abort_for("its block raised", _retry(f"{type(error).__name__}: {error}"))
            await self._await_rollback()
        elif error is not None:
            self._abort_for("its block was cancelled", RELEASE)
        elif not self._is_abort_wanted:
            await self.commit()

    def _check_open(self) -> None:
        if self._connection.inherited:
            raise self._connection.inherited
        if self._error is not None:
            raise self._error.with_traceback(None)
        if self._phase is _Phase.NEW:
            raise Closed("the transaction is not started; use `async with` or start()")
        if self._phase is not _Phase.OPEN:
            raise Closed("the transaction has been committed")

    def _enter(self, phase: _Phase, error: QuorumqError | None = None) -> None:
        self._phase, self._error = phase, error
        if self._timer is not None:
            self._timer.cancel()
        if phase is not _Phase.COMMIT_WANTED:
            self._report_outcome(error)
        self._tell()

    def _report_outcome(self, error: QuorumqError | None) -> None:
        """Lets a traced transaction end its spans."""

    def _tell(self) -> None:
        self._changed.set()
        self._changed.clear()

    def _announce(self) -> None:
        """Sends an empty step, so that the cluster lists and times the transaction."""
        if not (self._sent_steps or self._buffer.sealed):
            self._buffer.seal_empty()
            self._send_soon()
        self._timer = self._loop.call_later(self._timeout_ms / 1000, self._expire)

    def _expire(self) -> None:
        """Frees the records and the id of a transaction that the program does not end."""
        self._stop_sender()
        message = f"the transaction was open for more than {self._timeout_ms} ms"
        self._aborted_by(FailedPrecondition(message, reason="TRANSACTION_TIMED_OUT"))

    def _send_soon(self) -> None:
        if self._sender is None:
            self._sender = self._owners.tasks.start(self._send_all(), name="transaction")

    async def _send_all(self) -> None:
        try:
            await self._send_sealed()
            if self._phase is _Phase.COMMIT_WANTED:
                await self._inputs.add_to(self._buffer, deadline=self._deadline)
                await self._send_sealed()
                await self._send_commit()
        except QuorumqError as error:
            self._aborted_by(error)
        except BaseException as error:
            if self._phase in (_Phase.COMMIT_SENT, _Phase.IN_DOUBT):
                self._enter(_Phase.IN_DOUBT, _unknown("the client was closed during the commit"))
                self._inputs.abandoned()
                self._give_back_owner()
            elif isinstance(error, Exception):
                self._abort_for(f"the client failed: {error!r}", RELEASE)
            raise
        finally:
            self._sender = None

    async def _send_sealed(self) -> None:
        sealed = self._buffer.sealed
        while sealed:
            request = await sealed[0].finish(self._connection, timeout_s=self._retry_s)
            await self._call(self._numbered(request), self._retry_s)
            sealed.popleft()
            self._tell()

    async def _send_commit(self) -> None:
        """Raises the error that has aborted the transaction."""
        if self._sent_steps or self._buffer.current.items:
            request = await self._buffer.current.finish(self._connection, timeout_s=self._retry_s)
            request.end = pb.TRANSACTION_END_COMMIT
            self._phase, self._commit_sent_at = _Phase.COMMIT_SENT, self._loop.time()
            try:
                await self._call(self._numbered(request), self._retry_s)
            except QuorumqError as error:
                if error.outcome_known or isinstance(error, TransactionAborted):
                    raise
                if not await self._resolve(error):
                    return
        self._buffer = StepBuffer()
        self._inputs.committed()
        self._enter(_Phase.COMMITTED)
        self._give_back_owner()

    async def _resolve(self, doubt: QuorumqError) -> bool:
        """Asks for an abort, whose answer tells whether the commit came first. Returns True if it
        did and False if nobody knows, and raises `doubt` if the transaction has aborted."""
        for limit_s in (self._retry_s, OUTCOME_KEPT_S):
            if (left_s := self._commit_sent_at + limit_s - self._loop.time()) > 0:
                try:
                    state = await self._call(self._abort_request(), left_s)
                except TransactionAborted:
                    raise
                except QuorumqError:
                    pass
                else:
                    if state in _COMMITTED:
                        return True
                    raise doubt
            self._enter(_Phase.IN_DOUBT, _unknown(f"the commit was not confirmed: {doubt}"))
        self._inputs.abandoned()
        self._give_back_owner()
        return False

    def _numbered(self, request: pb.TransactRequest) -> pb.TransactRequest:
        assert self._owner is not None
        self._owner.number += not self._sent_steps
        self._owner.sign(request)
        request.step, request.timeout_ms = self._sent_steps, self._timeout_ms
        self._sent_steps += 1
        return request

    def _abort_request(self) -> pb.TransactRequest:
        assert self._owner is not None
        request = pb.TransactRequest(end=pb.TRANSACTION_END_ABORT)
        self._owner.sign(request)
        return request

    async def _call(self, request: pb.TransactRequest, timeout_s: float) -> int:
        response = await self._connection.call(methods.TRANSACT, request, timeout_s=timeout_s)
        assert self._owner is not None
        self._owner.is_delayed = response.state in _UNFINISHED
        self.id = response.transaction_id or self.id
        return response.state

    def _client_closed(self) -> None:
        self._abort_for("the client was closed", RELEASE, reason="CLOSED")

    def _abort_for(self, message: str, action: Action, *, reason: str = "UNSPECIFIED") -> None:
        """Aborts on the client's own decision, which is final as long as no commit was sent."""
        if self._phase in _UNDECIDED and not self._connection.inherited:
            self._stop_sender()
            error = TransactionAborted(message)
            error.abort_reason = reason
            self._aborted(error, action, is_logged=False)

    def _stop_sender(self) -> None:
        if self._sender is not None and self._sender is not asyncio.current_task():
            self._sender.cancel()

    def _aborted_by(self, cause: QuorumqError) -> None:
        if isinstance(cause, TransactionAborted):
            error, error.outcome_known = cause, True
        else:
            error = TransactionAborted(str(cause))
            error.abort_reason, error.__cause__ = cause.reason, cause
            error.limit, error.feature = cause.limit, cause.feature
        reason = error.abort_reason
        is_passing = reason in _PASSING_CAUSES or BY_REASON.get(reason, QuorumqError).retriable
        error.retriable = is_passing or reason == "TRANSACTION_TIMED_OUT"
        if reason == "BATCH_TOO_LARGE":  # The limit that the client knows is out of date.
            error.retriable = True
            for topic in self._topics:
                self._connection.forget(topic)
        self._aborted(
            error, RELEASE if is_passing else _retry(str(error)), is_logged=error is cause
        )

    def _aborted(self, error: TransactionAborted, action: Action, *, is_logged: bool) -> None:
        assert self._owner is not None
        abort = self._abort_request() if self._sent_steps and not is_logged else None
        self._owner.note_abort(error)
        self._buffer = StepBuffer()
        self._inputs.aborted(action, error.abort_reason)
        self._enter(_Phase.ABORTED, error)
        if self._connection.closed:
            self._give_back_owner()
        else:
            rolling_back = self._roll_back(abort, action)
            self._rollback = self._owners.tasks.start(rolling_back, name="abort")

    async def _roll_back(self, abort: pb.TransactRequest | None, action: Action) -> None:
        try:
            if abort is not None:
                with suppress(QuorumqError):  # The cluster then aborts it after its timeout.
                    await self._call(abort, self._retry_s)
            await self._inputs.give_back_receipts(self._connection, action)
        finally:
            self._give_back_owner()

    async def _await_rollback(self) -> None:
        if self._rollback is not None and not self._connection.inherited:
            rollback, self._rollback = self._rollback, None
            await asyncio.wait([rollback], timeout=ABORT_AWAITED_S)

    def _give_back_owner(self) -> None:
        if self._owner is not None:
            self._owners.give_back(self._owner)
            self._owner = None


def _retry(reason: str) -> Action:
    return Action(retry=messaging_pb2.Retry(reason=cut_reason(reason)))


def _unknown(message: str) -> TransactionOutcomeUnknown:
    return TransactionOutcomeUnknown(f"{message}. It takes effect entirely or not at all")


def _check_partition(partition: int) -> None:
    if not hasattr(partition, "__index__"):
        raise wrong_type("partition", "int or None", partition)
    if not 0 <= partition < _PARTITIONS_MAX:
        raise ValueError(f"there is no partition {partition}")


def _framed(
    key: bytes | None,
    value: bytes | None,
    headers: Headers,
    timestamp_ms: int | None,
    options: RecordOptions | None,
) -> bytes:
    try:
        record = checked_record(
            key=as_bytes("key", key),
            value=value,
            headers=headers,
            timestamp_ms=timestamp_ms,
            dedup_id=None,
            options=options,
        )
    except TypeError, AttributeError:
        check_record_types(timestamp_ms, None, options)
        raise
    return framed_record(record.SerializeToString())
