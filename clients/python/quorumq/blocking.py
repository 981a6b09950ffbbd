"""The client for programs without an event loop.

```python
import quorumq

with quorumq.blocking.connect("localhost:9400") as client:
    client.admin.create_topic("visits")
    client.send("visits", b"page 1")
    for record in client.reader("visits", follow=False):
        print(record.offset, record.value)
```

```text
0 b'page 1'
```

Each class wraps the asyncio class of the same name without `Blocking`, and shares its arguments,
errors and guarantees. Omit `await`, and write `with` and `for` instead of `async with` and `async
for`. The examples of the classes assume a connected `client`.

A background thread handles the network, so heartbeats continue while the program is busy.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from quorumq.admin import Admin, ServiceCalls
from quorumq.arguments import (
    Duration,
    check_no_yield,
    check_plain_function,
    check_positive,
    seconds,
    wrong_type,
)
from quorumq.batching import RecordFuture
from quorumq.channel_security import ChannelSecurity
from quorumq.client import Client, Plugins, connect_with, security_for
from quorumq.consumed import Action, ConsumedRecord, HeldRecords, RecordHolder
from quorumq.consumer import Consumer
from quorumq.errors import Closed
from quorumq.handling import ErrorHandler, UnusableHandler, check_has_run, wait_for_thread
from quorumq.loop_thread import (
    Blocking,
    LoopThread,
    calling,
    closing,
    iterating,
    making,
    overridable,
    starting,
    waiting,
)
from quorumq.mirrors import Mirrors
from quorumq.mqtt import Mqtt
from quorumq.opening import OpenedPartition
from quorumq.policies import Policies
from quorumq.producer import Producer
from quorumq.reader import Reader
from quorumq.records import (
    Headers,
    Record,
    RecordMetadata,
    RecordOptions,
)
from quorumq.routing import Routing
from quorumq.schedules import Schedules
from quorumq.security import Security
from quorumq.security_options import ConnectOptions, FilePath, Token
from quorumq.servers import bootstrap_endpoints
from quorumq.settling import Settler
from quorumq.status import Status
from quorumq.stubs import BlockingStubChannel
from quorumq.transaction import Transaction
from quorumq.values import Codec, Value

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider
else:
    # typing.get_type_hints(connect) must work without OpenTelemetry.
    MeterProvider = TracerProvider = Any

FETCHED_TOGETHER = 500  # records


class _BlockingService[S: ServiceCalls](Blocking[S]):
    @property
    def timeout_ms(self) -> Duration:
        """The time limit of each call."""
        return self._there.timeout_ms

    @timeout_ms.setter
    def timeout_ms(self, timeout_ms: Duration) -> None:
        self._there.timeout_ms = timeout_ms


class BlockingAdmin(_BlockingService[Admin]):
    """The blocking form of `quorumq.Admin`, available as `client.admin`."""

    create_topic = waiting(Admin.create_topic)
    declare_topic = waiting(Admin.declare_topic)
    alter_topic = waiting(Admin.alter_topic)
    activate_topic = waiting(Admin.activate_topic)
    delete_topic = waiting(Admin.delete_topic)
    describe_topic = waiting(Admin.describe_topic)
    list_topics = waiting(Admin.list_topics)
    metadata = waiting(Admin.metadata)
    list_offsets = waiting(Admin.list_offsets)
    get_record = waiting(Admin.get_record)
    get_entry = waiting(Admin.get_entry)
    delete_records = waiting(Admin.delete_records)
    list_producers = waiting(Admin.list_producers)
    create_subscription = waiting(Admin.create_subscription)
    declare_subscription = waiting(Admin.declare_subscription)
    alter_subscription = waiting(Admin.alter_subscription)
    delete_subscription = waiting(Admin.delete_subscription)
    describe_subscription = waiting(Admin.describe_subscription)
    list_subscriptions = waiting(Admin.list_subscriptions)
    list_consumer_groups = waiting(Admin.list_consumer_groups)
    describe_consumer_group = waiting(Admin.describe_consumer_group)
    delete_consumer_group = waiting(Admin.delete_consumer_group)
    seek = waiting(Admin.seek)
    purge = waiting(Admin.purge)
    cancel_records = waiting(Admin.cancel_records)
    discard_waiting_dead_letters = waiting(Admin.discard_waiting_dead_letters)
    list_leases = waiting(Admin.list_leases)
    release_leases = waiting(Admin.release_leases)
    list_sessions = waiting(Admin.list_sessions)
    kick_session = waiting(Admin.kick_session)
    redrive = waiting(Admin.redrive)
    summarize_dead_letters = waiting(Admin.summarize_dead_letters)
    trace = waiting(Admin.trace)
    get_statistics = waiting(Admin.get_statistics)
    get_statistics_history = waiting(Admin.get_statistics_history)
    commit = waiting(Admin.commit)
    positions = waiting(Admin.positions)
    list_transactions = waiting(Admin.list_transactions)
    describe_transaction = waiting(Admin.describe_transaction)
    abort_transaction = waiting(Admin.abort_transaction)
    list_connections = waiting(Admin.list_connections)
    list_consumers = waiting(Admin.list_consumers)
    describe_connection = waiting(Admin.describe_connection)
    close_connection = waiting(Admin.close_connection)
    get_cluster = waiting(Admin.get_cluster)
    add_node = waiting(Admin.add_node)
    drain_node = waiting(Admin.drain_node)
    remove_node = waiting(Admin.remove_node)
    move_replica = waiting(Admin.move_replica)
    transfer_leader = waiting(Admin.transfer_leader)
    recover_partition = waiting(Admin.recover_partition)
    set_transfer_limit = waiting(Admin.set_transfer_limit)
    delete_set_aside = waiting(Admin.delete_set_aside)
    own_remote_store = waiting(Admin.own_remote_store)
    get_operation = waiting(Admin.get_operation)
    cancel_operation = waiting(Admin.cancel_operation)
    list_operations = waiting(Admin.list_operations)
    list_events = waiting(Admin.list_events)
    watch_operation = iterating(Admin.watch_operation)
    browse_records = iterating(Admin.browse_records)


class BlockingSecurity(_BlockingService[Security]):
    """The blocking form of `quorumq.Security`, available as `client.security`."""

    whoami = waiting(Security.whoami)
    create_user = waiting(Security.create_user)
    alter_user = waiting(Security.alter_user)
    delete_user = waiting(Security.delete_user)
    list_users = waiting(Security.list_users)
    create_token = waiting(Security.create_token)
    revoke_token = waiting(Security.revoke_token)
    list_tokens = waiting(Security.list_tokens)
    grant = waiting(Security.grant)
    revoke = waiting(Security.revoke)
    list_acls = waiting(Security.list_acls)
    set_quota = waiting(Security.set_quota)
    remove_quota = waiting(Security.remove_quota)
    list_quotas = waiting(Security.list_quotas)


class BlockingRouting(_BlockingService[Routing]):
    """The blocking form of `quorumq.Routing`, available as `client.routing`."""

    declare_exchange = waiting(Routing.declare_exchange)
    get_exchange = waiting(Routing.get_exchange)
    list_exchanges = waiting(Routing.list_exchanges)
    delete_exchange = waiting(Routing.delete_exchange)
    declare_queue = waiting(Routing.declare_queue)
    get_queue = waiting(Routing.get_queue)
    list_queues = waiting(Routing.list_queues)
    purge_queue = waiting(Routing.purge_queue)
    delete_queue = waiting(Routing.delete_queue)
    bind = waiting(Routing.bind)
    unbind = waiting(Routing.unbind)
    bind_many = waiting(Routing.bind_many)
    list_bindings = waiting(Routing.list_bindings)
    publish = waiting(Routing.publish)
    publish_many = waiting(Routing.publish_many)


class BlockingSchedules(_BlockingService[Schedules]):
    """The blocking form of `quorumq.Schedules`, available as `client.schedules`."""

    create_schedule = waiting(Schedules.create_schedule)
    list_schedules = waiting(Schedules.list_schedules)
    cancel_schedule = waiting(Schedules.cancel_schedule)


class BlockingPolicies(_BlockingService[Policies]):
    """The blocking form of `quorumq.Policies`, available as `client.policies`."""

    set_policy = waiting(Policies.set_policy)
    put_policy = waiting(Policies.put_policy)
    delete_policy = waiting(Policies.delete_policy)
    list_policies = waiting(Policies.list_policies)
    get_effective_settings = waiting(Policies.get_effective_settings)


class BlockingMqtt(_BlockingService[Mqtt]):
    """The blocking form of `quorumq.Mqtt`, available as `client.mqtt`."""

    list_sessions = waiting(Mqtt.list_sessions)
    describe_session = waiting(Mqtt.describe_session)
    delete_session = waiting(Mqtt.delete_session)
    list_retained = waiting(Mqtt.list_retained)
    delete_retained = waiting(Mqtt.delete_retained)
    set_mapping = waiting(Mqtt.set_mapping)
    delete_mapping = waiting(Mqtt.delete_mapping)
    list_mappings = waiting(Mqtt.list_mappings)


class BlockingMirrors(_BlockingService[Mirrors]):
    """The blocking form of `quorumq.Mirrors`, available as `client.mirrors`."""

    create_mirror = waiting(Mirrors.create_mirror)
    get_mirror = waiting(Mirrors.get_mirror)
    list_mirrors = waiting(Mirrors.list_mirrors)
    pause_mirror = waiting(Mirrors.pause_mirror)
    resume_mirror = waiting(Mirrors.resume_mirror)
    alter_mirror = waiting(Mirrors.alter_mirror)
    estimate_promotion = waiting(Mirrors.estimate_promotion)
    promote_mirror = waiting(Mirrors.promote_mirror)
    delete_mirror = waiting(Mirrors.delete_mirror)


class SentRecord:
    """The pending result of `BlockingProducer.send`."""

    def __init__(self, future: RecordFuture, thread: LoopThread) -> None:
        self._future = future
        self._thread = thread

    def done(self) -> bool:
        """Returns whether the record has been stored or has failed."""
        return self._future.done()

    def result(self) -> RecordMetadata:
        """Blocks until the record is stored, and returns its position.

        Raises the error with which delivery failed, such as DeliveryTimeout.
        """
        if self._future.done():
            return self._future.result()

        async def acknowledged() -> RecordMetadata:
            return await self._future

        return self._thread.run(acknowledged())


class BlockingProducer(Blocking[Producer]):
    """The blocking, thread-safe form of `quorumq.Producer`. Create it with `client.producer`.

    ```python
    client.admin.create_topic("views")
    with client.producer("views") as producer:
        for number in range(10):
            sent = producer.send(b"page %d" % number, key=b"visitor 5")
    print(sent.result().offset)
    ```

    ```text
    9
    ```

    The end of the block waits for all acknowledgements, and raises the first failure that the
    program has not retrieved. After any exception but Ctrl-C, it flushes for at most 10 s.
    """

    start = starting(Producer.start)
    send_and_wait = waiting(Producer.send_and_wait)
    ready = waiting(Producer.ready)
    flush = waiting(Producer.flush)
    close = closing(Producer.close)
    abort = calling(Producer.abort)
    _put = waiting(Producer.put)
    _exit = closing(Producer.__aexit__)

    @property
    def closed(self) -> bool:
        """Whether the producer rejects new records, because it was closed or has failed."""
        return self._there.closed and not self._can_reopen()

    @property
    def opened(self) -> Mapping[int, OpenedPartition]:
        """What each partition had stored from this producer when it started."""
        return self._there.opened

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
    ) -> SentRecord:
        """Buffers a record, blocking while the buffer is full.

        The record is not stored yet when this returns. Call `flush`, or `result` of the returned
        object, to wait for that. The arguments and errors are those of `quorumq.Producer.put`.
        """
        future = self._put(
            value,
            key=key,
            headers=headers,
            partition=partition,
            timestamp_ms=timestamp_ms,
            dedup_id=dedup_id,
            options=options,
        )
        return SentRecord(future, self._thread)

    put = send

    def _created_by(self, create: Callable[[], Self]) -> None:
        def reopen() -> BlockingProducer:
            fresh = create()
            fresh.start()
            return fresh

        if self._there.name is None:  # reopening a name would fence the parent's producer
            self._reopen = reopen

    def _can_reopen(self) -> bool:
        refusal = self._there._refusal
        return super()._can_reopen() and refusal is not None and refusal.reason == "FORKED"

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._exit(kind, error, traceback)


class BlockingTransaction(Blocking[Transaction]):
    """The blocking form of `quorumq.Transaction`. Create it with `client.transaction`.

    `with` commits at the end of the block, and aborts if the block raises. See `commit` for the
    errors, and `ack` for including consumed records.

    ```python
    client.admin.create_topic("debits")
    client.admin.create_topic("credits")
    with client.transaction() as tx:
        tx.send("debits", b"100", key=b"account 1")
        tx.send("credits", b"100", key=b"account 2")
    print([record.key for record in client.reader("credits", follow=False)])
    ```

    ```text
    [b'account 2']
    ```
    """

    send = overridable(Transaction.send)
    publish = overridable(Transaction.publish)
    ack = calling(Transaction.ack)
    set_positions = calling(Transaction.set_positions)
    flush = waiting(Transaction.flush)
    commit = waiting(Transaction.commit)
    abort = closing(Transaction.abort)
    _start = waiting(Transaction.start)
    _exit = waiting(Transaction.__aexit__)
    _exit_after_error = closing(Transaction.__aexit__)

    @property
    def id(self) -> str:
        """The id in `Admin.list_transactions`. It is empty until a node has responded."""
        return self._there.id

    @property
    def transactional_id(self) -> str | None:
        """The name given to `client.transaction`, or None."""
        return self._there.transactional_id

    def start(self) -> Self:
        """Begins the transaction and returns it; see `quorumq.Transaction.start`."""
        self._start()
        return self

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self._exit(None, None, None)
        else:
            self._exit_after_error(kind, error, traceback)


class BlockingReader(Blocking[Reader]):
    """The blocking form of `quorumq.Reader`, for one thread. Create it with `client.reader`.

    ```python
    client.admin.create_topic("rates")
    client.send("rates", b"1.07")
    with client.reader("rates", follow=False) as reader:
        print([record.value for record in reader], reader.positions)
    ```

    ```text
    [b'1.07'] {0: 1}
    ```
    """

    start = starting(Reader.start)
    close = closing(Reader.close)
    _getmany = waiting(Reader.getmany)
    _commit = waiting(Reader.commit)

    def __init__(self, there: Reader, thread: LoopThread) -> None:
        super().__init__(there, thread)
        self._fetched: deque[Record] = deque()  # of one partition

    def __iter__(self) -> Iterator[Record]:
        while True:
            while self._fetched:
                yield self._fetched.popleft()
            self._fetched.extend(self._getmany())
            if not self._fetched:
                return

    def getmany(self, max_records: int = FETCHED_TOGETHER) -> list[Record]:
        """Blocks for a record, and returns up to `max_records`, or an empty list at the end."""
        if not self._fetched:
            return self._getmany(max_records)
        return [self._fetched.popleft() for _ in range(min(max_records, len(self._fetched)))]

    def position(self, partition: int) -> int:
        """Returns the next offset to read in a partition. Raises KeyError if it is not read."""
        return self.positions[partition]

    @property
    def positions(self) -> dict[int, int]:
        """A new dict with the next offset to read in each partition."""
        positions = self._there.positions
        if self._fetched:
            positions[self._fetched[0].partition] = self._fetched[0].offset
        return positions

    def commit(
        self,
        subscription: str,
        positions: Mapping[int, int] | None = None,
        *,
        metadata: str = "",
    ) -> None:
        """Stores positions, by default the reader's own, in a stream subscription.

        See `quorumq.Reader.commit` for the arguments and errors.
        """
        chosen = self.positions if positions is None else positions
        self._commit(subscription, chosen, metadata=metadata)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Crossing:
    """What records of a consumer tell its settler, from any thread."""

    def __init__(self, settler: Settler, thread: LoopThread) -> None:
        self._settler = settler
        self._thread = thread

    @property
    def holder(self) -> RecordHolder:
        return self._settler.holder  # Transactions use it where the loop runs.

    def wait(self, held: HeldRecords) -> None:
        held.is_waiting = True
        self._thread.tell(self._settler.wait, held)

    def extend(self, held: HeldRecords, lease_ms: int | None, offset: int) -> None:
        self._thread.tell(self._settler.extend, held, lease_ms, offset)

    def give_again(self, record: ConsumedRecord, action: Action) -> None:
        with suppress(Closed):  # then others get it
            self._thread.call(self._settler.give_again, record, action)

    def settled(self, held: HeldRecords, offset: int) -> None:
        self._thread.run(self._settler.settled(held, offset))


class _ThreadCalls:
    """What `BlockingConsumer.run` calls in its threads. Nothing is raised there: SystemExit would
    get to the loop's thread and end it, and no future takes a StopIteration.

    `end`: what `run` has to end with."""

    def __init__(
        self,
        handler: Callable[[ConsumedRecord], object],
        on_error: ErrorHandler | None,
        *,
        stop: Callable[[], None],
    ) -> None:
        self.end: BaseException | None = None
        self._handler = handler
        self._on_error = on_error
        self._stop = stop

    def handle(self, record: ConsumedRecord) -> BaseException | None:
        """Gives what the handler raised."""
        try:
            check_has_run(self._handler(record))
        except UnusableHandler as error:
            self._end_with(error)
            record.held.release_unseen(record)
        except Exception as error:
            return error
        except BaseException as error:
            self._end_with(error)
            return error
        return None

    def tell(self, record: ConsumedRecord | None, error: Exception) -> None:
        assert self._on_error is not None
        try:
            self._on_error(record, error)
        except BaseException as failure:
            self._end_with(failure)

    def _end_with(self, error: BaseException) -> None:
        self.end = self.end or error
        self._stop()


class BlockingConsumer(Blocking[Consumer]):
    """The blocking form of `quorumq.Consumer`. Create it with `client.consumer`.

    Pass a handler to `run`, or iterate from any number of threads and settle each
    `quorumq.ConsumedRecord` yourself. `Admin.create_subscription` describes the retry settings.

    ```python
    client.admin.create_topic("tasks")
    client.admin.create_subscription("tasks", "workers", kind="queue", retry_delay_ms=10)
    client.send("tasks", b"task 1")

    def handle(record):
        if record.failed_attempts == 0:
            raise OSError("the printer is busy")
        print("done:", record.value)
        consumer.stop()  # A service would keep running.

    with client.consumer("tasks", "workers") as consumer:
        consumer.run(handle, on_error=lambda record, error: print(error))
    ```

    ```text
    the printer is busy
    done: b'task 1'
    ```

    `on_assigned` and `on_revoked` run on the client's background thread, so they must neither block
    nor call the client.
    """

    start = starting(Consumer.start)
    flush = waiting(Consumer.flush)
    limit_window = calling(Consumer.limit_window)
    close = closing(Consumer.close)

    def __init__(self, there: Consumer, thread: LoopThread) -> None:
        super().__init__(there, thread)
        self._fetched = there._inbox.for_threads
        self._is_stopping = False

    def __iter__(self) -> Iterator[ConsumedRecord]:
        """Yields records until `stop` is called."""
        while True:
            try:
                record = self._fetched.popleft()
            except IndexError:
                if not self._thread.run(self._fetch()):
                    return
                continue
            if self.stopped:
                record.held.release_unseen(record)
            elif record.held.admit(record):
                yield record

    async def _fetch(self) -> bool:
        """Moves records to where threads can take them. Returns False after `stop`."""
        records = await self._there._take(FETCHED_TOGETHER, None)
        for record in records:
            self._cross(record)
        self._fetched.extend(records)
        return bool(records)

    def getmany(
        self, max_records: int = FETCHED_TOGETHER, *, timeout_ms: Duration | None = None
    ) -> list[ConsumedRecord]:
        """Blocks for a record, and returns up to `max_records` of those that have arrived.

        Returns an empty list once `timeout_ms` has passed or the consumer has stopped. Settle the
        records before waiting for more, because the broker may send nothing else until then.
        """
        records = self._thread.run(self._there.getmany(max_records, timeout_ms=timeout_ms))
        for record in records:
            self._cross(record)
        return records

    def settled(self, record: ConsumedRecord) -> None:
        """Blocks until the record's settlement is stored; see `ConsumedRecord.settled`."""
        record.settled()

    def run(
        self,
        handler: Callable[[ConsumedRecord], object],
        *,
        concurrency: int = 1,
        per_key: bool = True,
        on_error: ErrorHandler | None = None,
    ) -> None:
        """Calls `handler` for each record on `concurrency` threads, until `stop` is called.

        A record is acknowledged when its handler returns, and retried if it raises. The arguments
        and errors are those of `quorumq.Consumer.run`, but `handler` and `on_error` must be plain
        functions. Both run on the handler threads and may use the client.

        Threads cannot be cancelled. If a handler exceeds `max_processing_ms`, its record is
        retried, but it keeps its thread and its key until it returns. The first Ctrl-C waits for
        the running handlers, and a second one releases their records. `sys.exit()` in a handler
        waits for the other handlers, and is then raised from this call.
        """
        if not callable(handler):
            raise wrong_type("handler", "a function", handler)
        check_no_yield("handler", handler)
        check_plain_function("on_error", on_error)
        check_positive("concurrency", concurrency)
        calls = _ThreadCalls(handler, on_error, stop=self.stop)

        def call_handler(record: ConsumedRecord) -> BaseException | None:
            # The record may have waited for a free thread.
            if not self.stopped and record.held.admit(record):
                return calls.handle(record)
            record.held.release_unseen(record)
            return None

        with ThreadPoolExecutor(concurrency, thread_name_prefix="quorumq") as threads:

            async def handle(record: ConsumedRecord) -> None:
                self._cross(record)
                call = self._there._for_thread(call_handler)
                error = await wait_for_thread(threads.submit(call, record))
                if isinstance(error, Exception):
                    raise error
                if error is not None:
                    record.release()

            def tell(record: ConsumedRecord | None, error: Exception) -> None:
                threads.submit(calls.tell, record, error)

            running = self._there.run(
                handle,
                concurrency=concurrency,
                per_key=per_key,
                on_error=None if on_error is None else tell,
            )
            self._thread.run(running, stop=self.stop)
        if calls.end is not None:
            raise calls.end

    @property
    def stopped(self) -> bool:
        """Whether `stop` or `close` has been called."""
        return self._is_stopping or self._there.stopped

    def stop(self) -> None:
        """Ends iteration and `run`, without waiting. Any thread or signal handler may call it.

        Prefetched records are released. Those that the program has can be settled until `close`.
        """
        self._is_stopping = True  # at once: the loop may be busy
        self._thread.tell(self._there.stop)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _cross(self, record: ConsumedRecord) -> None:
        if isinstance(record.held.settler, Settler):
            record.held.settler = _Crossing(record.held.settler, self._thread)


class BlockingClient(Blocking[Client]):
    """The blocking, thread-safe form of `quorumq.Client`, returned by `quorumq.blocking.connect`.

    Use it with `with`, or call `close`. It creates a `BlockingProducer`, `BlockingReader`,
    `BlockingConsumer` or `BlockingTransaction`, each of which has an example. The attributes
    `admin`, `routing`, `security`, `schedules`, `policies`, `mirrors`, `mqtt` and `channel` are
    blocking too.
    """

    producer = making(Client.producer, BlockingProducer)
    reader = making(Client.reader, BlockingReader)
    consumer = making(Client.consumer, BlockingConsumer)
    transaction = making(Client.transaction, BlockingTransaction)
    send = waiting(Client.send)
    pull = waiting(Client.pull)
    settle = waiting(Client.settle)
    request = waiting(Client.request)
    reply = waiting(Client.reply)
    reply_error = waiting(Client.reply_error)
    _status = waiting(Client.status)
    _watch_status = iterating(Client.watch_status)
    _exit = closing(Client.__aexit__)

    def __init__(self, there: Client, thread: LoopThread) -> None:
        super().__init__(there, thread)
        self.admin = BlockingAdmin(there.admin, thread)
        self.admin._reopen = self._reopen_admin
        self.security = BlockingSecurity(there.security, thread)
        self.security._reopen = self._reopen_security
        self.routing = BlockingRouting(there.routing, thread)
        self.routing._reopen = self._reopen_routing
        self.schedules = BlockingSchedules(there.schedules, thread)
        self.schedules._reopen = self._reopen_schedules
        self.policies = BlockingPolicies(there.policies, thread)
        self.policies._reopen = self._reopen_policies
        self.mirrors = BlockingMirrors(there.mirrors, thread)
        self.mirrors._reopen = self._reopen_mirrors
        self.mqtt = BlockingMqtt(there.mqtt, thread)
        self.mqtt._reopen = self._reopen_mqtt
        self.channel = BlockingStubChannel(there.channel, thread)
        self.channel._reopen = self._reopen_channel

    def decode[T](self, record: ConsumedRecord | Record, kind: type[T]) -> T:
        """Returns a record's value as the type `kind`. Raises InvalidBody."""
        return self._there.decode(record, kind)

    def status(self) -> Status:
        """Returns whether the client and its consumers can work; see `quorumq.Client.status`."""
        try:
            return self._status()
        except Closed as error:
            return Status(error)

    def watch_status(self) -> Iterator[Status]:
        """Yields the status and each change of it, and ends after the client is closed."""
        try:
            for status in self._watch_status():
                yield status
                if isinstance(status.error, Closed):
                    return
        except Closed as error:
            yield Status(error)

    def _reopen_channel(self) -> BlockingStubChannel:
        thread = self._own_thread()
        return BlockingStubChannel(self._there.channel, thread)

    def _reopen_admin(self) -> BlockingAdmin:
        thread = self._own_thread()
        self._there.admin.timeout_ms = self.admin.timeout_ms
        return BlockingAdmin(self._there.admin, thread)

    def _reopen_security(self) -> BlockingSecurity:
        thread = self._own_thread()
        self._there.security.timeout_ms = self.security.timeout_ms
        return BlockingSecurity(self._there.security, thread)

    def _reopen_routing(self) -> BlockingRouting:
        thread = self._own_thread()
        self._there.routing.timeout_ms = self.routing.timeout_ms
        return BlockingRouting(self._there.routing, thread)

    def _reopen_schedules(self) -> BlockingSchedules:
        thread = self._own_thread()
        self._there.schedules.timeout_ms = self.schedules.timeout_ms
        return BlockingSchedules(self._there.schedules, thread)

    def _reopen_policies(self) -> BlockingPolicies:
        thread = self._own_thread()
        self._there.policies.timeout_ms = self.policies.timeout_ms
        return BlockingPolicies(self._there.policies, thread)

    def _reopen_mirrors(self) -> BlockingMirrors:
        thread = self._own_thread()
        self._there.mirrors.timeout_ms = self.mirrors.timeout_ms
        return BlockingMirrors(self._there.mirrors, thread)

    def _reopen_mqtt(self) -> BlockingMqtt:
        thread = self._own_thread()
        self._there.mqtt.timeout_ms = self.mqtt.timeout_ms
        return BlockingMqtt(self._there.mqtt, thread)

    def close(self) -> None:
        """Closes the client with its producers, readers and consumers.

        Open transactions are aborted, and producers are flushed. If a flush fails, the first error
        is raised after everything has been closed.
        """
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Closes the client. After any exception but Ctrl-C, it flushes for at most 10 s."""
        try:
            self._exit(kind, error, traceback)
        finally:
            self._thread.close()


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
) -> BlockingClient:
    """Connects to a cluster and returns a `BlockingClient`.

    `servers` is "host:port,host:port" or a list. See `quorumq.connect` for its default, the other
    arguments and the errors.

    In a forked child, the client and its unnamed producers reconnect on first use. Its readers,
    consumers and named producers raise Closed there.
    """
    endpoints = bootstrap_endpoints(servers)
    timeout_s = seconds("timeout_ms", timeout_ms)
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
    security = security_for(endpoints, options.over(ConnectOptions.from_environment()))
    return _open(endpoints, security, timeout_s, Plugins.of(codec, tracer_provider, meter_provider))


def _open(
    endpoints: Sequence[str],
    security: ChannelSecurity,
    timeout_s: float | None,
    plugins: Plugins,
) -> BlockingClient:
    thread = LoopThread()
    try:
        client = thread.run(_connected(endpoints, security, timeout_s, plugins))
    except BaseException:
        thread.close()
        raise
    blocking = BlockingClient(client, thread)
    # A child waits for no node here, so that its first call keeps its own timeout and errors.
    blocking._reopen = lambda: _open(endpoints, security, None, plugins)
    return blocking


async def _connected(
    endpoints: Sequence[str],
    security: ChannelSecurity,
    timeout_s: float | None,
    plugins: Plugins,
) -> Client:
    return await connect_with(endpoints, security, timeout_s=timeout_s, plugins=plugins)
