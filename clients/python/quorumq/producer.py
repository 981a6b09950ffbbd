"""The producer: `send` puts a record into a batch and returns its future; delivery.py does the
rest.

`send` is the hot path: a record costs a list append or two, the addition of its size and one small
object. Everything else happens once per batch (accumulator.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from types import TracebackType
from typing import Any, Self
from zlib import crc32

from quorumq.accumulator import Accumulator
from quorumq.arguments import (
    Duration,
    check_name,
    seconds,
)
from quorumq.batching import RECORDS_MAX, Batch, RecordFuture
from quorumq.checking import as_bytes, check_record_types, checked_record
from quorumq.connection import Connection, TopicRoute
from quorumq.delivery import Delivery
from quorumq.errors import (
    ACCESS_ERRORS,
    BufferFull,
    Closed,
    DeliveryTimeout,
    ProducerFailed,
    QuorumqError,
    TopicNotFound,
    TopicReplaced,
)
from quorumq.opening import OpenedPartition, OpenedProducer, Renewal, open_identity
from quorumq.partitioner import GROUP_HEADER_BYTES
from quorumq.records import (
    Headers,
    RecordMetadata,
    RecordOptions,
)
from quorumq.v1 import records_pb2
from quorumq.v1.admin_pb2 import KEY_HASH_MURMUR2
from quorumq.values import Value, encode_value
from quorumq.wire import framed_record, keyed_heads, plain_head

BATCH_BYTES_MAX = 256 * 1024
# A record counts at least 4 bytes, and a batch holds at most 100,000 of them: with this ceiling
# nobody needs to count. A single larger record makes a batch of its own.
RECORD_BYTES_MIN = 4  # of one that is not just empty
BATCH_BYTES_CEILING = RECORD_BYTES_MIN * RECORDS_MAX
BUFFER_BYTES_MAX = 32 * 1024 * 1024
PUTS_BETWEEN_TURNS = 256
UNREAD_MAX = 1000  # failed batches kept for flush to report
EXIT_FLUSH_TIMEOUT_S = 10.0
# A `with` block flushes after these. Ctrl-C and cancellation are requests to stop without waiting.
FLUSHING_EXCEPTIONS = (Exception, SystemExit)

_log = logging.getLogger("quorumq")

# Records with other types of keys leave the fast path of `send`.
_PLAIN_KEYS = (type(None), bytes)


class Producer:
    """Sends records to one topic in batches. Create it with `Client.producer`.

    ```python
    await client.admin.create_topic("clicks")
    async with client.producer("clicks") as producer:
        for number in range(100):
            await producer.put(b"click %d" % number, key=b"user 7")
        metadata = await producer.send_and_wait(b"logout", headers={"page": "home"})
    print(metadata.offset)
    ```

    ```text
    100
    ```

    There are three ways to send a record:

        put            Waits for buffer space and returns a future. Use it in loops.
        send           Returns a future immediately, or raises BufferFull.
        send_and_wait  Waits until the record is stored. Use it with `linger_ms=0`.

    A record is durable only once the broker has acknowledged it. Awaiting each future is optional:
    `flush`, `close` and the end of the block wait for all acknowledgements, and raise the first
    failure that the program has not retrieved. If the block raises, the producer flushes for at
    most 10 s. After Ctrl-C or cancellation it does not flush. In both cases it logs a warning about
    any unacknowledged records.

    The producer retries through node failures. By default it is idempotent: it stores each record
    once, and the records of a partition in the order in which they were sent. If the program itself
    sends a record again, that is a new record unless both have the same `dedup_id`.

    Attributes:
        topic: The name of the topic.
        name: The producer's name, or None.
        opened: An `OpenedPartition` for each partition, from which a named producer can resume.
    """

    def __init__(
        self,
        connection: Connection,
        topic: str,
        *,
        name: str | None = None,
        idempotent: bool = True,
        linger_ms: Duration = 5.0,
        batch_bytes_max: int = BATCH_BYTES_MAX,
        in_flight_max: int = 16,
        buffer_bytes_max: int = BUFFER_BYTES_MAX,
        compression: str | None = None,
        delivery_timeout_ms: Duration = 120_000,
        open_timeout_ms: Duration = 30_000,
        kafka_key_hash: bool = False,
    ) -> None:
        check_name("topic", topic)
        check_name("name", "" if name is None else name)
        if compression not in (None, "zstd"):
            raise ValueError(f"compression must be None or 'zstd', not {compression!r}")
        if not 1 <= in_flight_max <= 64:
            raise ValueError(
                f"in_flight_max must be within 1 and 64, not {in_flight_max}"
            )  # a node's window
        if name is not None and not idempotent:
            raise ValueError("a producer with a name must be idempotent")
        if not 1 <= batch_bytes_max <= min(buffer_bytes_max, BATCH_BYTES_CEILING):
            raise ValueError(
                f"batch_bytes_max must be within 1 and {BATCH_BYTES_CEILING},"
                " and fit into the buffer"
            )
        self.topic = topic
        self.name = name
        self.opened: Mapping[int, OpenedPartition] = {}
        self._connection = connection
        self._idempotent = idempotent
        self._has_kafka_hash = kafka_key_hash
        self._linger_s = seconds("linger_ms", linger_ms)
        self._batch_bytes_max = batch_bytes_max
        self._in_flight_max = in_flight_max
        self._buffer_bytes_max = buffer_bytes_max
        self._compress = compression == "zstd"
        self._delivery_timeout_s = seconds("delivery_timeout_ms", delivery_timeout_ms)
        self._open_timeout_s = seconds("open_timeout_ms", open_timeout_ms)
        self._route: TopicRoute | None = None
        self._accumulator: Accumulator | None = None
        self._delivery: Delivery | None = None
        self._refusal: QuorumqError | None = None  # why nothing is taken any more
        self._starting = asyncio.Lock()
        self._is_aborted = False  # what became of its records is the program's own doing
        self._unread: list[Batch] = []  # failed since the last flush
        self._reported_records = 0  # several exit hooks may find the same loss
        self._puts = 0  # since the loop could run
        self._room = asyncio.Event()  # set and cleared at once: wakes those who wait

    # -------------------------------------------------------------------------------- lifecycle

    async def start(self) -> Self:
        """Opens the producer, unless it is already open. Entering its block calls this.

        Raises:
            TopicNotFound: The topic does not exist.
            InvalidRequest: The name of the topic or the producer is invalid.
            Unavailable: The cluster was unavailable for `open_timeout_ms`.
            Closed: The producer has been closed.
        """
        async with self._starting:
            if self._refusal is not None:
                raise self._no_room()
            if self._accumulator is None:
                await self._open()
        return self

    async def _open(self) -> None:
        connection, timeout_s = self._connection, self._open_timeout_s
        route = self._route = await connection.topic(self.topic, timeout_s=timeout_s)
        key_hash = KEY_HASH_MURMUR2
        if not self._has_kafka_hash:
            key_hash = await connection.stored_key_hash(route, timeout_s=timeout_s)
        opened = OpenedProducer(None, {})
        if self._idempotent:
            opened = await open_identity(connection, route, name=self.name, timeout_s=timeout_s)
        self.opened = opened.partitions
        if self._refusal is not None:
            raise self._refusal  # closed meanwhile
        self._delivery = Delivery(
            connection,
            route,
            in_flight_max=self._in_flight_max,
            delivery_timeout_s=self._delivery_timeout_s,
            compress=self._compress,
            is_named=self.name is not None,
            renewal=self._renewal(route),
            on_fatal=self._failed,
            reroute=self._reroute,
        )
        self._accumulator = Accumulator(
            connection,
            route,
            self._delivery,
            opened,
            linger_s=self._linger_s,
            batch_bytes_max=self._batch_bytes_max,
            buffer_bytes_max=self._buffer_bytes_max,
            compress=self._compress,
            default_key_hash=key_hash,
            on_resolved=self._batch_resolved,
        )

    def _renewal(self, route: TopicRoute) -> Renewal | None:
        if self.name is not None or not self._idempotent:
            return None
        return Renewal(self._connection, route, timeout_s=self._open_timeout_s)

    @property
    def closed(self) -> bool:
        """Whether the producer rejects new records, because it was closed or has failed."""
        return self._refusal is not None

    @property
    def _ended(self) -> bool:
        """It is closed, and nothing of it is under way any more."""
        return self.closed and (self._delivery is None or self._delivery.closed)

    async def close(self) -> None:
        """Flushes and closes the producer, and raises the errors of `flush`.

        It has no effect after `abort` or an earlier `close`.
        """
        if self._is_aborted:
            return
        self._stop(Closed(f"producer of {self.topic} is closed"))
        try:
            if self._accumulator is not None:
                await self.flush()
        except asyncio.CancelledError:
            self._warn_of_losses("close() was interrupted")
            raise
        finally:
            self.abort()

    def abort(self) -> None:
        """Closes the producer immediately, without flushing.

        Unsent records fail with NotSent, and records that may be stored with OutcomeUnknown.
        """
        if self._is_aborted:
            return
        self._is_aborted = True
        closed = Closed(f"producer of {self.topic} is closed")
        self._stop(closed)
        if self._delivery is not None:
            self._delivery.abort(closed)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Closes the producer. If the block raised, it flushes for at most 10 s, or not at all
        after Ctrl-C or cancellation. It then logs failures instead of raising them."""
        if kind is None:
            await self.close()
            return
        try:
            if issubclass(kind, FLUSHING_EXCEPTIONS):
                await self._flush_until(asyncio.get_running_loop().time() + EXIT_FLUSH_TIMEOUT_S)
        finally:
            self._warn_of_losses(f"a `with` block raised {kind.__name__}")
            self.abort()

    def _send_buffered(self) -> list[Batch]:
        """Ends the linger and returns the unresolved batches."""
        if self._accumulator is None or self._is_aborted:
            return []
        self._accumulator.send_all()
        return list(self._accumulator.batches)

    async def _flush_until(self, deadline: float) -> None:
        """Flushes without raising. Failures remain for `_warn_of_losses`."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                for batch in self._send_buffered():
                    if not batch.resolved:
                        await batch.wait()

    def _warn_of_losses(self, cause: str) -> None:
        """Logs the records that are pending or that failed unnoticed. Needs no event loop."""
        if self._accumulator is None or self._is_aborted:
            return
        failed = [batch for batch in self._unread if not batch.error_read]
        count = sum(batch.count for batch in list(self._accumulator.batches))
        count += sum(batch.failed_records() for batch in failed)
        if count and count != self._reported_records:
            self._reported_records = count
            _log.warning(
                "%d record(s) sent to %s were not acknowledged and may be lost: %s%s",
                count,
                self.topic,
                cause,
                f". First error: {failed[0].first_error()}" if failed else "",
            )

    def _disown(self, error: Closed) -> None:
        """Disables the copy in a forked child. The parent sends what is buffered."""
        self._refusal = self._refusal or error
        self._is_aborted, self._accumulator = True, None

    # ---------------------------------------------------------------------------------- sending

    def send(
        self,
        value: Value,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        dedup_id: str | None = None,
        options: RecordOptions | None = None,
    ) -> RecordFuture:
        """Buffers a record and returns its future, without waiting.

        The record is sent in the background while the event loop runs. Await the future or `flush`
        to learn whether it was stored. Records with the same `key` go to the same partition, in
        order. `put` describes all arguments and the other errors.

        Raises:
            BufferFull: The record was not buffered. Await `ready` and send it again, or use `put`.
        """
        to = self._accumulator
        if to is None or to.room <= 0:
            raise self._no_room()
        is_full = headers or options or timestamp_ms is not None or dedup_id is not None
        if is_full or type(value) is not bytes or type(key) not in _PLAIN_KEYS:
            return self._send_full(
                to, value, key, headers, partition, timestamp_ms, dedup_id, options
            )
        if key is None:
            head = plain_head(len(value))
            size = len(head) + len(value)
            if partition is None:
                batch = to.sticky
                if batch is None or not batch.is_open:
                    batch = to.next_sticky()
            else:
                batch = (queue := to.queue(partition)).open or to.begin(queue)
            if size > to.record_size_max or batch.size + size > to.batch_bytes_max:
                batch = to.next_batch(batch, size, is_sticky=partition is None)
            batch.parts += (head, value)
        else:
            head, middle = keyed_heads(len(key), len(value))
            size = len(head) + len(key) + len(middle) + len(value)
            key_hash = crc32(key)
            if partition is None and to.uses_slot_map:
                queue = to.queues[to.slot_map[key_hash % len(to.slot_map)]]
            else:
                queue = to.queue(to.partition_of(key) if partition is None else partition)
            batch = queue.open or to.begin(queue)
            if size > to.record_size_max or batch.size + size > to.batch_bytes_max:
                batch = to.next_batch(batch, size)
            if partition is not None:
                batch.pinned.add(batch.count)
            batch.parts += (head, key, middle, value)
            batch.key_hashes.append(key_hash)
        batch.size += size
        to.room -= size
        batch.count += 1
        return RecordFuture(batch, batch.count - 1)

    async def put(
        self,
        value: Value,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        dedup_id: str | None = None,
        options: RecordOptions | None = None,
    ) -> RecordFuture:
        """Waits for buffer space, buffers a record, and returns its future.

        The record is not stored yet when this returns. Await the future or `flush` for that. This
        call regularly yields to the event loop, so it is safe in a tight loop.

        Args:
            value: The body. Bytes are sent as they are, and a str as UTF-8. The client's codec
                converts other values, by default to JSON. In a compacted topic, None deletes the
                key.
            key: Records with the same key go to the same partition, and so stay in order.
            headers: A mapping, or a sequence of (name, value) pairs; see `Header`.
            partition: The partition to use. By default the key decides, or else the header
                `JMSXGroupID`, or else `dedup_id`. Other records are spread over the partitions
                batch by batch.
            timestamp_ms: The creation time. The default is the time at which the record is stored.
            dedup_id: An id of 1 to 200 bytes. A partition stores each id once within the topic's
                deduplication window, whichever producer sends it. Such records are not ordered with
                respect to other records.
            options: The subject, priority, delay and expiry; see `RecordOptions`.

        If the call raises an error, the record is not sent.

        Raises:
            RecordTooLarge: The record exceeds the topic's `record_bytes_max`.
            PartitionNotFound: The topic has no such partition.
            FeatureNotEnabled: The topic does not support one of the options.
            ProducerFailed: The producer has failed permanently. Create a new one.
            Closed: The producer is closed or has not been started.
        """
        to = self._accumulator
        self._puts += 1
        if to is None or to.room <= 0 or self._puts >= PUTS_BETWEEN_TURNS:
            self._puts = 0
            await self.ready()
        return self.send(
            value,
            key=key,
            headers=headers,
            partition=partition,
            timestamp_ms=timestamp_ms,
            dedup_id=dedup_id,
            options=options,
        )

    async def send_and_wait(
        self,
        value: Value,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        dedup_id: str | None = None,
        options: RecordOptions | None = None,
    ) -> RecordMetadata:
        """Sends a record, waits until it is stored, and returns its position.

        It has the arguments and errors of `Producer.put`, and also raises the error with which
        delivery fails, such as DeliveryTimeout. Unless that error's `outcome_known` is true, the
        record may have been stored. Cancelling the call does not withdraw a buffered record.
        """
        if type(partition) is int and self.name is None and self._accumulator and not self.closed:
            await self._accumulator.look_for(partition)
        while (to := self._accumulator) is not None and self._refusal is None and to.room <= 0:
            await self.ready()
        return await self.send(
            value,
            key=key,
            headers=headers,
            partition=partition,
            timestamp_ms=timestamp_ms,
            dedup_id=dedup_id,
            options=options,
        )

    async def _send_until(self, deadline: float, value: Value, **fields: Any) -> RecordMetadata:
        """Does `start` and `send_and_wait`, but raises DeliveryTimeout at the loop's `deadline`."""
        message = f"the record for {self.topic} was not acknowledged within timeout_ms"
        future: RecordFuture | None = None
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self.start()
                assert self._accumulator is not None
                if type(fields["partition"]) is int:
                    await self._accumulator.look_for(fields["partition"])
                while self._accumulator.room <= 0:
                    await self.ready()
                future = self.send(value, **fields)
                await future
        if future is None:
            raise DeliveryTimeout(message, outcome_known=True)
        batch = future.batch
        if batch.queue.trouble:
            message += f"; the last attempt failed: {batch.queue.trouble}"
        if not batch.resolved:
            batch.queue.abandon_record(batch, message)
        if not batch.resolved:  # Other senders still wait for it.
            raise DeliveryTimeout(message)
        return future.result()

    def _end_if_topic_is_gone(self) -> bool:
        """Returns whether the topic that the producer opened was deleted, and if so aborts."""
        if self._route is not None and self._route.is_replaced:
            self._failed(TopicReplaced(f"topic {self.topic} was created again"))
        reason = None if self._refusal is None else self._refusal.reason
        is_gone = reason in (TopicReplaced.reason, TopicNotFound.reason)
        if is_gone:
            self.abort()
        return is_gone

    async def ready(self) -> None:
        """Waits until at least half of the buffer is free.

        It always yields to the event loop, so that batches can be sent. Raises Closed or
        ProducerFailed if the producer no longer accepts records.
        """
        await asyncio.sleep(0)
        while True:
            to = self._accumulator
            if to is None or self._refusal is not None:
                raise self._no_room()
            if 2 * to.room >= self._buffer_bytes_max:
                return
            await self._room.wait()

    async def flush(self) -> None:
        """Sends the buffered records, and waits until each is acknowledged or has failed.

        Raises the first error since the last flush that the program has not retrieved from a
        record's future, such as DeliveryTimeout. Other records may have been stored nevertheless.
        """
        to = self._accumulator
        if to is None:
            raise self._no_room()
        to.send_all()
        sent = list(to.batches)
        for batch in sent:
            if not batch.resolved:
                await batch.wait()
        unread = [batch for batch in self._unread if not batch.error_read]
        self._unread = []
        for batch in unread:
            batch.error_read = True
        errors = [error for batch in unread if (error := batch.first_error()) is not None]
        if errors:
            raise errors[0].with_traceback(None)

    def _send_full(
        self,
        to: Accumulator,
        value: Value,
        key: bytes | None,
        headers: Headers,
        partition: int | None,
        timestamp_ms: int | None,
        dedup_id: str | None,
        options: RecordOptions | None,
    ) -> RecordFuture:
        """A record with more than key and value, or with a key or value that is not bytes."""
        key = as_bytes("key", key)
        try:
            record = checked_record(
                key=key,
                value=encode_value(value, self._connection.codec),
                headers=headers,
                timestamp_ms=timestamp_ms,
                dedup_id=dedup_id,
                options=options,
            )
        except TypeError, AttributeError:
            check_record_types(timestamp_ms, dedup_id, options)
            raise
        is_tombstone = value is None and key is not None
        to.check(options, is_hashed_tombstone=is_tombstone and partition is None)
        framed = framed_record(record.SerializeToString())
        is_sticky = False
        if headers and key is None and partition is None and GROUP_HEADER_BYTES in framed:
            queue = to.queue_by_group(record)
        elif dedup_id is not None:
            queue = to.queue_by_id(partition, key, dedup_id)
        elif partition is not None:
            queue = to.queue(partition)
        elif key is not None:
            queue = to.queues[to.partition_of(key)]
        else:
            is_sticky = True
            sticky = to.sticky
            queue = (sticky if sticky and sticky.is_open else to.next_sticky()).queue
        size = max(len(framed), RECORD_BYTES_MIN)
        batch = queue.open or to.begin(queue)
        if (
            size > to.record_size_max
            or batch.size + size > to.batch_bytes_max
            or batch.count >= queue.records_max
        ):
            batch = to.next_batch(batch, size, is_sticky=is_sticky)
        if dedup_id is not None:
            batch.features |= 1 << records_pb2.FEATURE_DEDUP_ID
        if partition is not None and (key is not None or dedup_id is not None or headers):
            batch.pinned.add(batch.count)
        batch.parts.append(framed)
        if key is not None:
            batch.key_hashes.append(crc32(key))
        batch.size += size
        to.room -= size
        batch.count += 1
        return RecordFuture(batch, batch.count - 1)

    # --------------------------------------------------------------------- from its parts

    def _batch_resolved(self, batch: Batch) -> None:
        to = self._accumulator
        assert to is not None
        if len(self._unread) < UNREAD_MAX and batch.first_error() is not None:
            self._unread.append(batch)
        if 2 * to.room >= self._buffer_bytes_max:
            self._tell_room()

    def _reroute(self) -> None:
        assert self._accumulator is not None
        self._accumulator.reroute()

    def _failed(self, error: QuorumqError) -> None:
        kind = (
            type(error) if isinstance(error, (ProducerFailed, *ACCESS_ERRORS)) else ProducerFailed
        )
        self._stop(kind(f"the producer of {self.topic} failed: {error}", reason=error.reason))

    def _stop(self, refusal: QuorumqError) -> None:
        """Take no more records. The first reason stays."""
        if self._refusal is None:
            self._refusal = refusal
        if self._accumulator is not None:
            self._accumulator.stop()
        self._tell_room()

    def _no_room(self) -> QuorumqError:
        if self._refusal is not None:
            return self._refusal.with_traceback(None)
        if self._accumulator is None:
            return Closed(f"producer of {self.topic} is not started")
        return BufferFull(
            f"{self._buffer_bytes_max} bytes wait to be acknowledged: the buffer is full"
        )

    def _tell_room(self) -> None:
        self._room.set()
        self._room.clear()
