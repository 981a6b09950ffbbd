"""The client: one connection to a cluster, and what is opened on it."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator, Mapping, Sequence
from functools import partial
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from quorumq.admin import Admin
from quorumq.arguments import (
    Duration,
    check_not_text,
    milliseconds,
    names_arguments,
    seconds,
)
from quorumq.channel import ChannelFactory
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
from quorumq.producer import BATCH_BYTES_MAX, BUFFER_BYTES_MAX, EXIT_FLUSH_TIMEOUT_S, Producer
from quorumq.pulling import Outcome, PulledRecord, pull, settle
from quorumq.reader import MAX_MESSAGE_BYTES, Reader
from quorumq.records import Headers, Record, RecordMetadata, RecordOptions
from quorumq.requests import Requests
from quorumq.routing import Routing
from quorumq.schedules import Schedules
from quorumq.security import Security
from quorumq.security_options import ConnectOptions, FilePath, Token
from quorumq.servers import bootstrap_endpoints, unreachable_hint
from quorumq.stream_positions import PartitionListener
from quorumq.transaction import Transaction
from quorumq.transaction_owners import TransactionOwners
from quorumq.v1 import messaging_pb2

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from quorumq.otel import MessagingSpans
else:
    TracerProvider = Any  # typing.get_type_hints(connect) must work without OpenTelemetry.

ABORT_TIMEOUT_MS = 1_000


class Client:
    """From `connect`. Closing it closes all that was opened with it."""

    def __init__(self, connection: Connection, spans: MessagingSpans | None = None) -> None:
        self.connection = connection
        self._spans = spans
        self.admin = Admin(connection)
        self.security = Security(connection)
        self.routing = Routing(connection)
        self.schedules = Schedules(connection)
        self.policies = Policies(connection)
        self.mirrors = Mirrors(connection)
        self.mqtt = Mqtt(connection)
        self._producers: list[Producer] = []
        self._readers: list[Reader] = []
        self._consumers: list[Consumer] = []
        self._senders: dict[str, Producer] = {}  # by topic, of `send`
        self._transaction_owners = TransactionOwners(connection)
        self._requests = Requests(
            connection,
            send=self.send,
            reader=lambda topic: self.reader(topic, start="latest"),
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
        """A producer to one topic, to be started: `async with client.producer("t") as producer`.

        `name`: survives this process. Opening it again continues it and stops the older process.
        `idempotent`: False = nothing is sent twice, and a record whose connection broke fails with
        OutcomeUnknown. `linger_ms`: how long a record may wait for others. `in_flight_max`: batches
        of the topic sent and not answered, 1 to 64. `buffer_bytes_max`: records sent and not
        acknowledged; then `send` raises BufferFull. `compression`: None or "zstd".
        `open_timeout_ms`: how long starting it may take before an error is raised.
        `kafka_key_hash`: choose the partition of a key as Kafka's Java client does."""
        new_producer = Producer if self._spans is None else self._spans.producer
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
        max_message_bytes: int = MAX_MESSAGE_BYTES,
        timeout_ms: Duration = 30_000,
    ) -> Reader:
        """A reader of partitions of one topic: `async for record in client.reader("t")`.

        `start`: "earliest", "latest", an offset, or a Time, for all partitions or for each.
        `partitions`: None = all. `follow`: False = end at the end as it is when reading begins.
        `by_created`: search a Time by the records' own timestamps. `timeout_ms`: how long to try to
        reach a node before an error is raised."""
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
        max_message_bytes: int = MAX_MESSAGE_BYTES,
        timeout_ms: Duration = 30_000,
        on_assigned: PartitionListener | None = None,
        on_revoked: PartitionListener | None = None,
    ) -> Consumer:
        """A consumer of a subscription: `async for record in client.consumer("t", "billing")`, and
        each is to be settled: `record.ack()`.

        `window_records`, `window_bytes`: how much it holds at most, being handled or waiting for
        it. By default, the window of a queue adapts to the program, up to 1,000 records.
        `lease_ms`: how long before others get what it holds, 0 = as long as its session, None =
        as the subscription says; it is extended for up to `max_processing_ms`.
        `session_timeout_ms`: silent for so long, it loses what it holds. `priority`: 0 to 9, of a
        queue; consumers with a higher one are served first. `name` is for people.
        `selector`: an SQL-92 condition on headers, such as "region = 'eu'"; the other records of a
        queue stay for other consumers.
        `timeout_ms`: how long to try to reach a node before an error is raised. `on_assigned`,
        `on_revoked`: told the partitions of a stream subscription that come and go."""
        consumer = Consumer(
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
        if self._spans is not None:
            consumer._trace_with(self._spans)
        self._consumers = [other for other in self._consumers if not other.closed]
        self._consumers.append(consumer)
        return consumer

    @names_arguments
    def transaction(
        self,
        transactional_id: str | None = None,
        *,
        timeout_ms: Duration = 60_000,
        commit_timeout_ms: Duration = 120_000,
        namespace: str = "default",
    ) -> Transaction:
        """Returns a transaction to be started: `async with client.transaction() as tx`.

        A `transactional_id`, which belongs to `namespace`, fences older processes that use the same
        id, and runs one transaction at a time. Without one, any number can be open. The cluster
        aborts a transaction that is still open after `timeout_ms`. Each request, including the
        commit, is repeated through failures for up to `commit_timeout_ms`."""
        new_transaction = Transaction if self._spans is None else self._spans.transaction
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
        value: bytes | None,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        dedup_id: str | None = None,
        options: RecordOptions | None = None,
    ) -> RecordMetadata:
        """Send one record to any topic, and return when it is stored. For programs that write to
        many topics now and then: each has a producer, from its first record until the client is
        closed. What is sent at the same time travels together. Raises as `Producer.send_and_wait`
        does, and TopicNotFound."""
        producer = self._senders.get(topic)
        if producer is None or producer.closed:
            producer = self._senders[topic] = self.producer(topic, linger_ms=0)
        await producer.start()
        return await producer.send_and_wait(
            value,
            key=key,
            headers=headers,
            partition=partition,
            timestamp_ms=timestamp_ms,
            dedup_id=dedup_id,
            options=options,
        )

    async def request(
        self,
        topic: str,
        value: bytes | None,
        *,
        reply_topic: str,
        key: bytes | None = None,
        headers: Headers = (),
        timeout_ms: Duration = 30_000,
    ) -> Record:
        """Send a request and wait for its reply, which whoever consumes `topic` gives by `reply`.
        Many clients can share a `reply_topic`. Raises RequestTimeout: the request may still be
        processed; TopicNotFound, Unavailable."""
        return await self._requests.ask(
            topic,
            value,
            reply_topic=reply_topic,
            key=key,
            headers=headers,
            timeout_s=seconds("timeout_ms", timeout_ms),
        )

    @names_arguments
    async def reply(
        self, request: ConsumedRecord | Record, value: bytes | None, *, headers: Headers = ()
    ) -> RecordMetadata:
        """Answer a record that came from `request`, and acknowledge it afterwards: a request that
        is delivered again is answered again, and the first reply counts. Raises InvalidRequest for
        a record that asks for no reply."""
        return await self._requests.reply(request, value, headers)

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
        """Some records of a queue subscription without a consumer; none if none came within
        `wait_ms`, at most 60,000. They are this caller's for `lease_ms`, None = as the subscription
        says, or 30 s. Give their receipts to `settle`. `timeout_ms`: how long to try to reach a
        node. With `key_runs`, a queue that is ordered by key may return several records of one key,
        which must be processed in order. `selector` is as for `consumer`."""
        request = messaging_pb2.PullRequest(
            topic=topic,
            subscription=subscription,
            max_records=max_records,
            wait_ms=milliseconds("wait_ms", wait_ms),
            lease_ms=milliseconds("lease_ms", lease_ms),
            key_runs=key_runs,
            selector=selector,
        )
        pulling = pull(self.connection, request, timeout_s=seconds("timeout_ms", timeout_ms))
        if self._spans is None:
            return await pulling
        return await self._spans.receive(topic, subscription, pulling)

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
        """What was pulled, by this program or another one: "ack", "release", "retry" or
        "dead_letter", as the methods of a ConsumedRecord. It may be repeated. Raises LeaseLost when
        some were not held any more; the others are settled."""
        check_not_text("receipts", receipts)
        await settle(
            self.connection,
            receipts,
            outcome,
            delay_ms=milliseconds("delay_ms", delay_ms),
            reason=reason,
            timeout_s=seconds("timeout_ms", timeout_ms),
        )

    async def close(self) -> None:
        """Abort open transactions, close the consumers, flush and close the producers, close the
        readers and all connections. Raises the first error of a producer, as its `close` does,
        after everything is closed."""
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
            if issubclass(kind, SystemExit):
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


class Connecting:
    """What `connect` returns: `async with connect(...) as client`, or `client = await
    connect(...)`."""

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
    tracer_provider: TracerProvider | None = None,
    channels: ChannelFactory | None = None,
    rng: Random | None = None,
) -> Connecting:
    """A client of the cluster that `servers` ("host:port,host:port" or a list) belong to. One that
    can be reached is enough; the others are learned. Raises ValueError for what is no host:port,
    Unavailable when none answers within `timeout_ms`.

    Without `servers`, the client uses the environment variable QUORUMQ_SERVERS, or else
    DEFAULT_SERVERS, where `quorumq dev` listens.

    Any TLS option turns TLS on, and `tls=True` alone trusts the system's CAs. The credentials are
    a token, a user with a password, or a client certificate. Files are reread when they change. A
    `token` function is called on the event loop before every call, so it should cache its result.
    Options that are not given come from the QUORUMQ_* variables. Raises TlsMismatch,
    Unauthenticated, and ValueError for options or files that cannot be used.

    `tracer_provider` turns OpenTelemetry spans on.

    `channels` makes the channel to an endpoint, by default over gRPC; `rng` decides what is left
    to chance: a simulation gives both."""
    endpoints = bootstrap_endpoints(servers)
    timeout_s = seconds("timeout_ms", timeout_ms)
    spans = spans_of(tracer_provider)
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
        return connect_with(endpoints, security, timeout_s=timeout_s, rng=rng, spans=spans)
    if options.given():
        raise ValueError("TLS and credential options cannot be combined with `channels`")
    # An in-process broker or a simulation does not outlive its event loop, so it needs no guard.
    return Connecting(_connected(endpoints, timeout_s, channels, rng, spans, guard=False))


def spans_of(tracer_provider: TracerProvider | None) -> MessagingSpans | None:
    """Imports OpenTelemetry only if there is a provider."""
    if tracer_provider is None:
        return None
    from quorumq.otel import MessagingSpans

    return MessagingSpans(tracer_provider)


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
    timeout_s: float,
    rng: Random | None = None,
    spans: MessagingSpans | None = None,
) -> Connecting:
    """Connects with settings that are already resolved, without consulting the environment."""
    channels = partial(open_channel, security=security)
    return Connecting(_connected(endpoints, timeout_s, channels, rng, spans, guard=True))


async def _connected(
    endpoints: Sequence[str],
    timeout_s: float,
    channels: ChannelFactory,
    rng: Random | None,
    spans: MessagingSpans | None,
    *,
    guard: bool,
) -> Client:
    connection = Connection(endpoints, channels=channels, rng=rng or Random())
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
    client = Client(connection, spans)
    if guard:
        await ClientGuard(client).start()
    return client
