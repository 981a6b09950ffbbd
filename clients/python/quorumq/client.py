"""The `connect` function and the client that it returns."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Generator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, cast

from quorumq.admin import Admin
from quorumq.arguments import (
    Duration,
    check_not_text,
    deadline_after,
    milliseconds,
    names_arguments,
    seconds,
)
from quorumq.channel import MESSAGE_BYTES_MAX, ChannelFactory
from quorumq.channel_security import ChannelSecurity
from quorumq.client_guard import ClientGuard
from quorumq.connection import Connection
from quorumq.consumed import ConsumedRecord
from quorumq.consumer import WINDOW_BYTES, Consumer
from quorumq.errors import QuorumqError, TlsMismatch, Unauthenticated, Unavailable
from quorumq.forking import inherited_error, open_channel
from quorumq.mirrors import Mirrors
from quorumq.mqtt import Mqtt
from quorumq.offsets import Start
from quorumq.policies import Policies
from quorumq.producer import (
    BATCH_BYTES_MAX,
    BUFFER_BYTES_MAX,
    EXIT_FLUSH_TIMEOUT_S,
    FLUSHING_EXCEPTIONS,
    Producer,
)
from quorumq.pulling import Outcome, PulledRecord, pull, settle
from quorumq.reader import Reader
from quorumq.records import Headers, Record, RecordMetadata, RecordOptions
from quorumq.requests import Requests
from quorumq.routing import Routing
from quorumq.schedules import Schedules
from quorumq.security import Security
from quorumq.security_options import ConnectOptions, FilePath, Token
from quorumq.senders import Senders
from quorumq.servers import bootstrap_endpoints, unreachable_hint
from quorumq.status import Status, StatusChecks
from quorumq.stream_positions import PartitionListener
from quorumq.stubs import StubChannel
from quorumq.transaction import Transaction
from quorumq.transaction_owners import TransactionOwners
from quorumq.v1 import messaging_pb2
from quorumq.values import JSON, Codec, Value, checked_codec, decoder_for

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider

    from quorumq.otel import Telemetry
else:
    # typing.get_type_hints(connect) must work without OpenTelemetry.
    MeterProvider = TracerProvider = Any

ABORT_TIMEOUT_MS = 1_000


class Client:
    """A connection to a cluster, returned by `quorumq.connect`.

    Create one client and share it among the tasks of one event loop. It finds the partition leaders
    and reconnects automatically. Use it with `async with`, or call `close`. Closing it also closes
    its producers, readers and consumers.

    ```python
    await client.admin.create_topic("signups")
    metadata = await client.send("signups", b"ada@example.org", key=b"user 1")
    print(metadata.partition, metadata.offset)
    ```

    ```text
    0 0
    ```

    Attributes:
        admin: Topics, subscriptions and nodes; see `Admin`.
        routing: Exchanges, queues and bindings; see `Routing`.
        security: Users, tokens, access control and quotas; see `Security`.
        schedules: Delayed and recurring records; see `Schedules`.
        policies: Settings that apply by name pattern; see `Policies`.
        mirrors: Replication from other clusters and brokers; see `Mirrors`.
        mqtt: MQTT sessions, retained messages and mappings; see `Mqtt`.
        channel: The channel for the generated gRPC stubs; see `StubChannel`.
    """

    def __init__(self, connection: Connection, telemetry: Telemetry | None = None) -> None:
        self.connection = connection
        self._telemetry = telemetry
        self.admin = Admin(connection)
        self.security = Security(connection)
        self.routing = (Routing if telemetry is None else telemetry.routing)(connection)
        self.schedules = Schedules(connection)
        self.policies = Policies(connection)
        self.mirrors = Mirrors(connection)
        self.mqtt = Mqtt(connection)
        self.channel = StubChannel(connection)
        self._producers: list[Producer] = []
        self._readers: list[Reader] = []
        self._consumers: list[Consumer] = []
        self._senders = Senders(self._new_sender)
        self._status_checks = StatusChecks(connection, self._open_consumers)
        self._transaction_owners = TransactionOwners(connection)
        self._requests = Requests(
            connection,
            send=self.send,
            reader=lambda topic, start: self.reader(topic, start=start),
        )

    @names_arguments
    def producer(
        self,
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
    ) -> Producer:
        """Creates a producer for an existing topic. See `Producer` for an example.

        Use the producer as a context manager, or call its `start` and `close`.

        Args:
            name: An identity that outlives this process. Starting a producer with the same name
                fences the previous one, and `opened` then reports how many records it stored.
                A named producer stops when a record fails, so that its successor can resume there.
            idempotent: Whether the broker deduplicates retries. If False, a record whose connection
                breaks fails with OutcomeUnknown, and other retries can reorder records.
            linger_ms: How long to wait for more records before sending a batch.
            batch_bytes_max: The batch size, up to 400,000. A larger record forms its own batch.
            in_flight_max: The maximum number of unacknowledged batches, 1 to 64.
            buffer_bytes_max: The size of the buffer for unacknowledged records.
            compression: None or "zstd".
            delivery_timeout_ms: How long to retry a record before it fails with DeliveryTimeout.
            open_timeout_ms: How long `start` retries each of its requests.
            kafka_key_hash: Whether to choose the partition of a key as Kafka's Java client does,
                if the topic does not set `key_hash`.

        Raises:
            ValueError: An option is out of range, or a named producer is not idempotent.
        """
        new_producer = Producer if self._telemetry is None else self._telemetry.producer
        producer = new_producer(
            self.connection,
            topic,
            name=name,
            idempotent=idempotent,
            linger_ms=linger_ms,
            batch_bytes_max=batch_bytes_max,
            in_flight_max=in_flight_max,
            buffer_bytes_max=buffer_bytes_max,
            compression=compression,
            delivery_timeout_ms=delivery_timeout_ms,
            open_timeout_ms=open_timeout_ms,
            kafka_key_hash=kafka_key_hash,
        )
        return self._adopt(producer)

    def _new_sender(self, topic: str) -> Producer:
        """`send` has its own span, which includes opening the producer."""
        return self._adopt(Producer(self.connection, topic, linger_ms=0))

    def _adopt(self, producer: Producer) -> Producer:
        self._producers = [other for other in self._producers if not other._ended]
        self._producers.append(producer)
        return producer

    @names_arguments
    def reader(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, Start] = "earliest",
        partitions: Sequence[int] | None = None,
        follow: bool = True,
        max_records: int | None = None,
        by_created: bool = False,
        max_message_bytes: int = MESSAGE_BYTES_MAX,
        timeout_ms: Duration = 30_000,
    ) -> Reader:
        """Creates a reader of a topic. See `Reader` for an example.

        Args:
            start: "earliest", "latest", an offset, a `Time`, or a mapping from partitions to these.
                Partitions that the mapping omits start at their earliest record.
            partitions: The partitions to read. The default is all, including those added later.
            follow: Whether to wait for new records. If False, iteration stops at the end of the
                topic as it was when the reader started.
            max_records: The number of records after which iteration stops.
            by_created: Whether to compare a `Time` with producer timestamps, not append times.
            max_message_bytes: The largest response to accept. A larger record raises RecordTooLarge
                and is skipped. The default fits every record.
            timeout_ms: How long to retry before raising an error.
        """
        reader = Reader(
            self.connection,
            topic,
            start=start,
            partitions=partitions,
            follow=follow,
            max_records=max_records,
            by_created=by_created,
            max_message_bytes=max_message_bytes,
            timeout_ms=timeout_ms,
        )
        self._readers = [other for other in self._readers if not other.closed]
        self._readers.append(reader)
        return reader

    @names_arguments
    def consumer(
        self,
        topic: str,
        subscription: str,
        *,
        window_records: int | None = None,
        window_bytes: int = WINDOW_BYTES,
        lease_ms: Duration | None = None,
        max_processing_ms: Duration = 3_600_000,
        session_timeout_ms: Duration = 30_000,
        priority: int = 0,
        name: str = "",
        selector: str = "",
        max_message_bytes: int = MESSAGE_BYTES_MAX,
        timeout_ms: Duration = 30_000,
        on_assigned: PartitionListener | None = None,
        on_revoked: PartitionListener | None = None,
    ) -> Consumer:
        """Creates a consumer of an existing subscription. See `Consumer` for examples.

        Args:
            window_records: The maximum number of unsettled records, including prefetched ones. The
                default is 1,000 for a stream, and adapts between 1 and 1,000 for a queue.
            window_bytes: The maximum size of the unsettled records. One record always fits.
            lease_ms: How long a queue reserves a record for this consumer, which renews the lease.
                0 means as long as the session, and None uses the subscription's setting.
            max_processing_ms: The time limit for renewing a lease and for a handler of `run`.
            session_timeout_ms: The time without a heartbeat after which records are redelivered.
            priority: 0 to 9. A queue serves consumers with a higher priority first.
            name: A label for session listings.
            selector: An SQL-92 condition on headers, such as "region = 'eu'". The other records of
                the queue remain for other consumers.
            max_message_bytes: The largest response to accept; see RecordTooLarge.
            timeout_ms: How long to retry before raising an error.
            on_assigned: A plain function, called with each stream partition that is gained.
            on_revoked: A plain function, called with each stream partition that is lost.
        """
        new_consumer = Consumer if self._telemetry is None else self._telemetry.consumer
        consumer = new_consumer(
            self.connection,
            topic,
            subscription,
            window_records=window_records,
            window_bytes=window_bytes,
            lease_ms=lease_ms,
            max_processing_ms=max_processing_ms,
            session_timeout_ms=session_timeout_ms,
            priority=priority,
            name=name,
            selector=selector,
            max_message_bytes=max_message_bytes,
            timeout_ms=timeout_ms,
            on_assigned=on_assigned,
            on_revoked=on_revoked,
        )
        self._consumers = [*self._open_consumers(), consumer]
        return consumer

    def _open_consumers(self) -> list[Consumer]:
        return [consumer for consumer in self._consumers if not consumer.closed]

    @names_arguments
    def transaction(
        self,
        transactional_id: str | None = None,
        *,
        timeout_ms: Duration = 60_000,
        commit_timeout_ms: Duration = 120_000,
        namespace: str = "default",
    ) -> Transaction:
        """Creates a transaction, to be used as a context manager. See `Transaction` for examples.

        Args:
            transactional_id: A name that fences older processes that use the same name. An id runs
                one transaction at a time. Without one, any number can be open. Workers that
                acknowledge their input in the transaction need no id.
            timeout_ms: The time after which an open transaction is aborted, 1 second to 1 hour.
            commit_timeout_ms: How long to retry each request, including the commit. At most 5
                minutes.
            namespace: The namespace of `transactional_id`.

        Raises:
            ValueError: A timeout is out of range.
        """
        new_transaction = Transaction if self._telemetry is None else self._telemetry.transaction
        return new_transaction(
            self.connection,
            self._transaction_owners,
            transactional_id,
            namespace=namespace,
            timeout_ms=timeout_ms,
            commit_timeout_ms=commit_timeout_ms,
        )

    async def send(
        self,
        topic: str,
        value: Value,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        dedup_id: str | None = None,
        options: RecordOptions | None = None,
        timeout_ms: Duration | None = None,
    ) -> RecordMetadata:
        """Sends one record to a topic, waits until it is stored, and returns its position.

        This suits occasional records; use `producer` for throughput. The client keeps an idempotent
        producer for each of the last 1,000 topics, so concurrent calls share batches.

        If the topic has been deleted and created again, the record goes to the new topic.

        `timeout_ms` limits the whole call. It cannot extend the limits of a default producer, which
        are 30 seconds to open and 120 to deliver. The other arguments are those of `Producer.put`.

        Raises:
            TopicNotFound: The topic does not exist.
            DeliveryTimeout: The time is up. Unless the error's `outcome_known` is true, the record
                may have been stored, or may still be.
            QuorumqError: The other errors of `Producer.send_and_wait`.
        """
        deadline = None if timeout_ms is None else deadline_after("timeout_ms", timeout_ms)
        send = partial(
            self._senders.send,
            topic,
            value,
            deadline,
            key=key,
            partition=partition,
            timestamp_ms=timestamp_ms,
            dedup_id=dedup_id,
            options=options,
        )
        if self._telemetry is None:
            return await send(headers=headers)
        return await self._telemetry.send(topic, headers, send)

    async def request[R = Record](
        self,
        topic: str,
        value: Value,
        *,
        reply_topic: str,
        reply_type: type[R] | None = None,
        key: bytes | None = None,
        headers: Headers = (),
        timeout_ms: Duration = 30_000,
    ) -> R:
        """Sends a record to `topic` and returns the reply, which a consumer sends with `reply`.

        Args:
            reply_topic: An existing topic other than `topic`. Clients can share it, but each then
                reads all its replies.
            reply_type: The type of the reply's value, which is then returned instead of the record.
            timeout_ms: The time limit for sending the request and receiving the reply. The request
                expires with it, so that queues do not deliver it later.

        Raises:
            RequestTimeout: No reply arrived in time. Unless the error's `outcome_known` is true,
                a consumer may have received the request.
            HandlerFailed: The responder reported an error; see `reply_error`.
            InvalidBody: The reply is not a `reply_type`.
            TopicNotFound: One of the topics does not exist.
        """
        decode = None if reply_type is None else decoder_for(reply_type, self.connection.codec)
        reply = await self._requests.ask(
            topic,
            value,
            reply_topic=reply_topic,
            key=key,
            headers=headers,
            timeout_s=seconds("timeout_ms", timeout_ms),
        )
        return cast("R", reply if decode is None else decode(reply.value))

    def decode[T](self, record: ConsumedRecord | Record, kind: type[T]) -> T:
        """Returns a record's value as the type `kind`, as a `Runner` would. Raises InvalidBody."""
        return cast("T", decoder_for(kind, self.connection.codec)(record.value))

    @names_arguments
    async def reply(
        self, request: ConsumedRecord | Record, value: Value, *, headers: Headers = ()
    ) -> RecordMetadata:
        """Sends the reply to a record that was sent with `request`, and waits until it is stored.

        This does not acknowledge the request; do that afterwards. If a redelivered request is
        answered twice, the requester uses the first reply.

        Raises:
            InvalidRequest: The record lacks the header `reply-to` or `correlation-id`.
        """
        return await self._requests.reply(request, value, headers)

    @names_arguments
    async def reply_error(
        self, request: ConsumedRecord | Record, error: Exception
    ) -> RecordMetadata:
        """Works like `reply`, but makes the requester's `request` raise HandlerFailed.

        The requester receives the class name and the text of `error`, up to 1,000 bytes.
        """
        return await self._requests.reply_error(request, error)

    @names_arguments
    async def pull(
        self,
        topic: str,
        subscription: str,
        max_records: int = 1,
        *,
        wait_ms: Duration = 0,
        lease_ms: Duration | None = None,
        key_runs: bool = False,
        selector: str = "",
        timeout_ms: Duration = 30_000,
    ) -> list[PulledRecord]:
        """Leases up to `max_records` records of a queue subscription, without a consumer.

        Pass their receipts to `settle` before the lease expires; it is not renewed. Returns an
        empty list if no record is available. See `PulledRecord` for an example.

        Args:
            wait_ms: How long to wait for the first record, at most 60,000.
            lease_ms: How long the records are reserved. The default is the subscription's setting,
                or 30 seconds if it has none.
            key_runs: Whether a queue with `ordered_by_key` may return several records of one key.
                The caller must process them in order.
            selector: An SQL-92 condition on headers, as for `consumer`.
            timeout_ms: How long to retry, in addition to `wait_ms`.

        Raises:
            NotFound: The topic or the subscription does not exist.
        """
        request = messaging_pb2.PullRequest(
            topic=topic,
            subscription=subscription,
            max_records=max_records,
            wait_ms=milliseconds("wait_ms", wait_ms),
            lease_ms=milliseconds("lease_ms", lease_ms),
            key_runs=key_runs,
            selector=selector,
            max_message_bytes=MESSAGE_BYTES_MAX,
        )
        pulling = pull(self.connection, request, timeout_s=seconds("timeout_ms", timeout_ms))
        if self._telemetry is None:
            return await pulling
        return await self._telemetry.receive(topic, subscription, pulling)

    @names_arguments
    async def settle(
        self,
        receipts: Sequence[str],
        outcome: Outcome = "ack",
        *,
        delay_ms: Duration | None = None,
        reason: str = "",
        timeout_ms: Duration = 30_000,
    ) -> None:
        """Settles pulled records and waits for the confirmation. Repeating the call is safe.

        Args:
            receipts: Receipts that `pull` returned, in this process or another.
            outcome: "ack", "release", "retry", "dead_letter" or "discard". Each has the effect of
                the `ConsumedRecord` method of that name.
            delay_ms: The delay of a retry. The default is the subscription's backoff.
            reason: A description of the failure, for "retry" and "dead_letter".
            timeout_ms: How long to retry the request.

        Raises:
            LeaseLost: Some of the records were no longer leased. The others are settled.
        """
        check_not_text("receipts", receipts)
        await settle(
            self.connection,
            receipts,
            outcome,
            delay_ms=milliseconds("delay_ms", delay_ms),
            reason=reason,
            timeout_s=seconds("timeout_ms", timeout_ms),
        )

    async def status(self) -> Status:
        """Returns whether the client and its consumers can work, for a readiness probe.

        The first call starts a check of the cluster every 2 seconds, and waits up to 5 seconds for
        the first result. Later calls return at once. The failure of one node changes nothing.
        """
        return await self._status_checks.status()

    def watch_status(self) -> AsyncIterator[Status]:
        """Yields the status, and then again whenever a `ready` or the reason of an error changes.

        It ends after the status whose error is Closed.
        """
        return self._status_checks.watch()

    async def close(self) -> None:
        """Closes the client with its producers, readers and consumers.

        Open transactions are aborted, and producers are flushed. If a flush fails, the first error
        is raised after everything has been closed.
        """
        failed: QuorumqError | None = None
        try:
            if not self.connection.inherited:
                await self._transaction_owners.close()
            for consumer in self._consumers:
                await consumer.close()
            for producer in self._producers:
                try:
                    await producer.close()
                except QuorumqError as error:
                    failed = failed or error
        finally:
            await self._end("close() was interrupted")
        if failed is not None:
            raise failed

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Closes the client. If the block raised, producers end as in `Producer.__aexit__`, and the
        block's error is the only one raised."""
        if kind is None:
            await self.close()
            return
        try:
            if issubclass(kind, FLUSHING_EXCEPTIONS):
                await self._flush_for_exit()
        finally:
            await self._end(f"a `with` block raised {kind.__name__}")

    async def _flush_for_exit(self) -> None:
        deadline = asyncio.get_running_loop().time() + EXIT_FLUSH_TIMEOUT_S
        for producer in self._producers:
            producer._send_buffered()  # one unavailable topic must not delay the others
        for producer in self._producers:
            await producer._flush_until(deadline)
        for consumer in self._consumers:
            await consumer._flush_until(deadline)

    def _warn_of_losses(self, cause: str) -> None:
        for producer in self._producers:
            producer._warn_of_losses(cause)

    def _disown(self) -> None:
        """Makes the copy in a forked child raise, without touching the parent's event loop."""
        error = self.connection.inherited = inherited_error()
        self.connection.closed = True
        for producer in self._producers:
            producer._disown(error)
        for reader in self._readers:
            reader._disown()
        for consumer in self._consumers:
            consumer._disown()

    async def _end(self, cause: str) -> None:
        if self.connection.inherited:
            return
        self._warn_of_losses(cause)
        await self._transaction_owners.close()
        await self._requests.close()
        for producer in self._producers:
            producer.abort()
        for consumer in self._consumers:
            await consumer.close(timeout_ms=ABORT_TIMEOUT_MS)
        for reader in self._readers:
            await reader.close()
        await self.connection.close()
        if isinstance(self.connection.guard, ClientGuard):
            await self.connection.guard.stop()


@dataclass(frozen=True, slots=True)
class Plugins:
    """The objects of the program that a client calls."""

    codec: Codec = JSON
    telemetry: Telemetry | None = None

    @classmethod
    def of(
        cls,
        codec: Codec | None = None,
        tracer_provider: TracerProvider | None = None,
        meter_provider: MeterProvider | None = None,
    ) -> Plugins:
        """Imports OpenTelemetry only if there is a provider."""
        if tracer_provider is None and meter_provider is None:
            return cls(checked_codec(codec))
        from quorumq.otel import Telemetry

        return cls(checked_codec(codec), Telemetry(tracer_provider, meter_provider))


_NO_PLUGINS = Plugins()


class Connecting:
    """The result of `connect`. Use it with `async with` or `await` to obtain the `Client`."""

    def __init__(self, client: Coroutine[Any, Any, Client]) -> None:
        self._connecting = client
        self._client: Client | None = None

    def __await__(self) -> Generator[Any, None, Client]:
        return self._connecting.__await__()

    async def __aenter__(self) -> Client:
        self._client = await self._connecting
        return self._client

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._client is not None, "not entered"
        await self._client.__aexit__(kind, error, traceback)


def connect(
    servers: str | Sequence[str] | None = None,
    *,
    timeout_ms: Duration = 10_000,
    tls: bool | None = None,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
    server_name: str | None = None,
    token: Token | None = None,
    token_file: FilePath | None = None,
    user: str | None = None,
    password: str | None = None,
    password_file: FilePath | None = None,
    codec: Codec | None = None,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
    channels: ChannelFactory | None = None,
    rng: Random | None = None,
) -> Connecting:
    """Connects to a cluster. Use the result with `async with` or `await` to obtain a `Client`.

    Raises Unavailable if no node responds within `timeout_ms`, TlsMismatch or Unauthenticated if
    TLS or the login fails, and ValueError for an unusable address, option or file. TLS options and
    credentials default to the QUORUMQ_* environment variables. Files are reread when they change.

    Args:
        servers: "host:port,host:port" or a list. One reachable node is enough. The default is the
            variable QUORUMQ_SERVERS, or else the addresses of `quorumq dev`.
        tls, cert_file, key_file: Whether to use TLS, and a client certificate, which implies it.
        ca_file, server_name: Replace the system's CAs and the name to verify. Both imply TLS.
        token, token_file: An access token. `token` can be a function, which runs on the event loop
            before every call and so should cache its result.
        user, password, password_file: A user name and its password, instead of a token.
        codec: A `Codec` for the values other than bytes, str and None. The default is JSON.
        tracer_provider, meter_provider: OpenTelemetry providers, which turn on spans and metrics.
        channels, rng: Replacements for the transport and the random generator, for simulations.
    """
    endpoints = bootstrap_endpoints(servers)
    timeout_s = seconds("timeout_ms", timeout_ms)
    plugins = Plugins.of(codec, tracer_provider, meter_provider)
    options = ConnectOptions(
        tls=tls,
        ca_file=ca_file,
        cert_file=cert_file,
        key_file=key_file,
        server_name=server_name,
        token=token,
        token_file=token_file,
        user=user,
        password=password,
        password_file=password_file,
    )
    if channels is None:
        security = security_for(endpoints, options.over(ConnectOptions.from_environment()))
        return connect_with(endpoints, security, timeout_s=timeout_s, rng=rng, plugins=plugins)
    if options.given():
        raise ValueError("TLS and credential options cannot be combined with `channels`")
    # An in-process broker or a simulation does not outlive its event loop, so it needs no guard.
    return Connecting(_connected(endpoints, timeout_s, channels, rng, plugins, guard=False))


def security_for(endpoints: Sequence[str], options: ConnectOptions) -> ChannelSecurity:
    """Loads the files that `options` name. Raises ValueError, also if credentials would be sent to
    one of `endpoints` unprotected."""
    security = ChannelSecurity(options)
    for endpoint in endpoints:
        if exposure := security.exposure(endpoint):
            raise ValueError(exposure)
    return security


def connect_with(
    endpoints: Sequence[str],
    security: ChannelSecurity,
    *,
    timeout_s: float | None,
    rng: Random | None = None,
    plugins: Plugins = _NO_PLUGINS,
) -> Connecting:
    """Connects with settings that are already resolved, without consulting the environment.

    If `timeout_s` is None, the client contacts no node until its first call.
    """
    channels = partial(open_channel, security=security)
    return Connecting(_connected(endpoints, timeout_s, channels, rng, plugins, guard=True))


async def _connected(
    endpoints: Sequence[str],
    timeout_s: float | None,
    channels: ChannelFactory,
    rng: Random | None,
    plugins: Plugins,
    *,
    guard: bool,
) -> Client:
    connection = Connection(endpoints, channels=channels, rng=rng or Random())
    connection.codec = plugins.codec
    if timeout_s is not None:
        await _reach_a_node(connection, endpoints, timeout_s)
    client = Client(connection, plugins.telemetry)
    if guard:
        await ClientGuard(client).start()
    return client


async def _reach_a_node(connection: Connection, endpoints: Sequence[str], timeout_s: float) -> None:
    """Closes the connection if that fails."""
    try:
        await connection.metadata([], timeout_s=timeout_s)
    except BaseException as error:
        await asyncio.shield(connection.close())
        if not isinstance(error, QuorumqError) or not (error.retriable or not error.outcome_known):
            raise
        if isinstance(error, TlsMismatch | Unauthenticated) or error.limit is not None:
            raise  # A node did answer, and its reason is the better message.
        asked = ", ".join(endpoints)
        raise Unavailable(
            f"none of {asked} answered within {timeout_s * 1000:.0f} ms: {error}"
            f"{unreachable_hint(endpoints)}"
        ) from None
