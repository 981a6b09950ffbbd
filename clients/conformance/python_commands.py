"""The commands of the adapter protocol, for the Python library. `a.b` is the method `a_b`."""

from __future__ import annotations

import asyncio
import gc
import os
import tracemalloc
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from time import perf_counter
from typing import TYPE_CHECKING, Any

from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message import Message

import quorumq
from clients.conformance.driver import Json
from clients.conformance.python_routing import RoutingCommands
from clients.conformance.python_schedules import ScheduleCommands
from clients.conformance.python_services import CsvCodec, ServiceCommands, sample_value
from clients.conformance.python_transactions import TransactionCommands
from clients.conformance.python_values import (
    decode_header,
    decode_outgoing,
    decode_start,
    encode_error,
    encode_record,
)
from quorumq.errors import BufferFull
from quorumq.partitioner import full_slot_map, partition_of
from quorumq.testing.launcher import ClusterError
from quorumq.testing.real_cluster import Cluster
from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig

if TYPE_CHECKING:
    from clients.conformance.python_telemetry import RecordedTelemetry

REPORTED = (quorumq.QuorumqError, ClusterError, ValueError, TypeError)
_SENDS_PER_TURN = 256


class PythonCommands(RoutingCommands, ScheduleCommands, ServiceCommands, TransactionCommands):
    """Holds the objects that the suite has opened. `emit` writes an event."""

    def __init__(self, emit: Callable[[Json], None]) -> None:
        self._emit = emit
        self._clients: dict[str, quorumq.Client] = {}
        self._producers: dict[str, quorumq.Producer] = {}
        self._readers: dict[str, quorumq.Reader] = {}
        self._consumers: dict[str, quorumq.Consumer] = {}
        self._records: dict[int, quorumq.ConsumedRecord] = {}
        self._handlers: dict[int, asyncio.Future[Json]] = {}
        self._transactions: dict[str, quorumq.Transaction] = {}
        self._runners: dict[str, tuple[quorumq.Runner, quorumq.Client]] = {}
        self._clusters: dict[str, Cluster] = {}
        self._telemetry: dict[str, RecordedTelemetry] = {}
        self._tokens = count(1)

    async def partition(self, key: str, partitions: int, hash_slots: int) -> Json:
        slot_map = full_slot_map([], hash_slots=hash_slots, partitions=partitions)
        return {"partition": partition_of(b64decode(key), slot_map)}

    async def client_open(self, client: str, **options: Any) -> None:
        if options.pop("codec", None):
            options["codec"] = CsvCodec()
        if options.pop("telemetry", False):
            from clients.conformance.python_telemetry import RecordedTelemetry  # It is slow.

            self._telemetry[client] = RecordedTelemetry()
            options |= self._telemetry[client].options
        self._clients[client] = await quorumq.connect(**options)

    async def client_telemetry(self, client: str) -> Json:
        return self._telemetry[client].report()

    async def client_close(self, client: str) -> None:
        await self._clients[client].close()

    # Administration

    async def admin_create_topic(self, client: str, topic: str, config: Json) -> Json:
        settings = _settings(config, TopicConfig())
        return MessageToDict(await self._clients[client].admin.create_topic(topic, **settings))

    async def admin_declare_topic(self, client: str, topic: str, config: Json) -> None:
        await self._clients[client].admin.declare_topic(topic, **_settings(config, TopicConfig()))

    async def admin_alter_topic(
        self, client: str, topic: str, config: Json, allow_data_loss: bool = False
    ) -> None:
        settings = _settings(config, TopicConfig())
        admin = self._clients[client].admin
        await admin.alter_topic(topic, allow_data_loss=allow_data_loss, **settings)

    async def admin_describe_topic(self, client: str, topic: str, timeout_ms: int = 0) -> Json:
        with self._admin(client, timeout_ms) as admin:
            return MessageToDict(await admin.describe_topic(topic))

    async def admin_list_topics(self, client: str, prefix: str) -> Json:
        topics = await self._clients[client].admin.list_topics(prefix=prefix)
        return {"topics": [MessageToDict(topic) for topic in topics]}

    async def admin_delete_topic(self, client: str, topic: str, timeout_ms: int = 0) -> None:
        with self._admin(client, timeout_ms) as admin:
            await admin.delete_topic(topic)

    async def admin_create_subscription(
        self, client: str, topic: str, subscription: str, config: Json, start: Any = "latest"
    ) -> Json:
        created = await self._clients[client].admin.create_subscription(
            topic,
            subscription,
            start=decode_start(start),
            **_settings(config, SubscriptionConfig()),
        )
        return MessageToDict(created)

    async def admin_declare_subscription(
        self, client: str, topic: str, subscription: str, config: Json, start: Any = "latest"
    ) -> None:
        settings = _settings(config, SubscriptionConfig())
        admin = self._clients[client].admin
        await admin.declare_subscription(topic, subscription, start=decode_start(start), **settings)

    async def admin_alter_subscription(
        self, client: str, topic: str, subscription: str, config: Json
    ) -> None:
        settings = _settings(config, SubscriptionConfig())
        await self._clients[client].admin.alter_subscription(topic, subscription, **settings)

    async def admin_describe_subscription(self, client: str, topic: str, subscription: str) -> Json:
        admin = self._clients[client].admin
        return MessageToDict(await admin.describe_subscription(topic, subscription))

    async def admin_list_subscriptions(self, client: str, topic: str) -> Json:
        found = await self._clients[client].admin.list_subscriptions(topic)
        return {"subscriptions": [MessageToDict(subscription) for subscription in found]}

    async def admin_delete_subscription(self, client: str, topic: str, subscription: str) -> None:
        await self._clients[client].admin.delete_subscription(topic, subscription)

    async def admin_seek(self, client: str, topic: str, subscription: str, start: Any) -> None:
        await self._clients[client].admin.seek(topic, subscription, decode_start(start))

    async def admin_purge(self, client: str, topic: str, subscription: str) -> Json:
        return {"purged_records": await self._clients[client].admin.purge(topic, subscription)}

    @contextmanager
    def _admin(self, client: str, timeout_ms: int) -> Iterator[quorumq.Admin]:
        admin = self._clients[client].admin
        default = admin.timeout_ms
        admin.timeout_ms = timeout_ms or default
        try:
            yield admin
        finally:
            admin.timeout_ms = default

    # Producers

    async def producer_open(self, client: str, producer: str, **options: Any) -> Json:
        opened = self._producers[producer] = await self._clients[client].producer(**options).start()
        return {"last_sequences": [at.last_sequence for _, at in sorted(opened.opened.items())]}

    async def producer_send(self, producer: str, records: list[Json], wait: bool = True) -> Json:
        sent: list[quorumq.RecordFuture | Exception] = []
        for record in records:
            try:
                sent.append(await self._producers[producer].put(**decode_outgoing(record)))
            except REPORTED as error:
                sent.append(error)
        return {"results": [await _result(one) for one in sent]} if wait else {}

    async def producer_try_send(self, producer: str, record: Json) -> None:
        self._producers[producer].send(**decode_outgoing(record))

    async def producer_flush(self, producer: str) -> None:
        await self._producers[producer].flush()

    async def producer_close(self, producer: str) -> None:
        await self._producers[producer].close()

    # Readers

    async def reader_open(self, client: str, reader: str, **options: Any) -> None:
        if "start" in options:
            options["start"] = decode_start(options["start"])
        if starts := options.pop("starts", None):
            options["start"] = {int(number): decode_start(at) for number, at in starts.items()}
        self._readers[reader] = await self._clients[client].reader(**options).start()

    async def reader_read(self, reader: str, records_max: int) -> Json:
        records: list[Json] = []
        try:
            while len(records) < records_max:
                records.append(encode_record(await anext(self._readers[reader])))
        except StopAsyncIteration:
            return {"records": records, "ended": True}
        except REPORTED as error:
            return {"records": records, "ended": False, "error": encode_error(error)}
        return {"records": records, "ended": False}

    async def reader_positions(self, reader: str) -> Json:
        return {"positions": dict(self._readers[reader].positions)}

    async def reader_commit(self, reader: str, subscription: str) -> None:
        await self._readers[reader].commit(subscription)

    async def reader_close(self, reader: str) -> None:
        await self._readers[reader].close()

    # Consumers

    async def consumer_open(self, client: str, consumer: str, **options: Any) -> None:
        def listener(event: str) -> Callable[[int], None]:
            return lambda at: self._emit({"event": event, "consumer": consumer, "partition": at})

        opening = self._clients[client].consumer(
            on_assigned=listener("assigned"), on_revoked=listener("revoked"), **options
        )
        self._consumers[consumer] = await opening.__aenter__()

    async def consumer_receive(self, consumer: str, timeout_ms: int) -> Json:
        records = await self._consumers[consumer].getmany(1, timeout_ms=timeout_ms)
        return {"record": self._register(records[0]) if records else None}

    async def consumer_run(self, consumer: str, concurrency: int) -> None:
        handle = partial(self._handle, {"consumer": consumer})
        await self._consumers[consumer].run(handle, concurrency=concurrency)

    async def _handle(self, event: Json, record: quorumq.ConsumedRecord) -> Json:
        """Returns the arguments of `handler.finish`, or raises its failure."""
        leased = self._register(record)
        finished = self._handlers[leased["token"]] = asyncio.get_running_loop().create_future()
        self._emit({"event": "handle", "record": leased, **event})
        ending: Json = await finished
        if (failure := ending.get("failure")) is not None:
            raise RuntimeError(failure)
        return ending

    async def handler_finish(self, token: int, **ending: Any) -> None:
        if not (finished := self._handlers.pop(token)).done():
            finished.set_result(ending)

    async def record_settle(
        self, token: int, action: str, confirm: bool = False, **arguments: Any
    ) -> None:
        if "headers" in arguments:
            arguments["headers"] = [decode_header(header) for header in arguments["headers"]]
        record = self._records[token]
        getattr(record, action)(**arguments)
        if confirm and action != "extend":
            await record.settled()

    async def consumer_stop(self, consumer: str) -> None:
        self._consumers[consumer].stop()

    async def consumer_close(self, consumer: str) -> None:
        await self._consumers[consumer].close()

    def _register(self, record: quorumq.ConsumedRecord) -> Json:
        token = next(self._tokens)
        self._records[token] = record
        return encode_record(record) | {"token": token}

    # Benchmarks. The loops are those of the scenarios `produce`, `latency` and `queue-drain`.

    async def bench_produce(self, producer: str, records: int, value_bytes: int) -> Json:
        return await self._produce(producer, records, os.urandom(value_bytes))

    async def bench_produce_values(
        self, producer: str, records: int, value_bytes: int, type: str
    ) -> Json:
        return await self._produce(producer, records, sample_value(type, value_bytes))

    async def _produce(self, producer: str, records: int, value: object) -> Json:
        sender, began = self._producers[producer], perf_counter()
        for sent in range(0, records, _SENDS_PER_TURN):
            for _ in range(min(_SENDS_PER_TURN, records - sent)):
                sender.send(value)
            await sender.ready()
        await sender.flush()
        return {"seconds": perf_counter() - began}

    async def bench_latency(self, producer: str, records: int, value_bytes: int) -> Json:
        sender, value, latencies_ms = self._producers[producer], os.urandom(value_bytes), []
        for _ in range(records):
            began = perf_counter()
            await sender.send_and_wait(value)
            latencies_ms.append(1000 * (perf_counter() - began))
        return {"latencies_ms": latencies_ms}

    async def bench_drain(self, consumer: str, records: int) -> Json:
        began = perf_counter()
        async for record in self._consumers[consumer]:
            record.ack()
            records -= 1
            if not records:
                await record.settled()
                break
        return {"seconds": perf_counter() - began}

    async def bench_fill(self, producer: str, value_bytes: int) -> Json:
        for sent in count():
            try:
                self._producers[producer].send(os.urandom(value_bytes))
            except BufferFull:
                break
            if sent % _SENDS_PER_TURN == 0:
                await asyncio.sleep(0)
        return {"records": sent}

    async def bench_memory(self) -> Json:
        """Counts from the first call on, because tracing slows down everything else."""
        tracemalloc.start()
        gc.collect()
        return {"bytes": tracemalloc.get_traced_memory()[0]}


def _settings(config: Json, message: Message) -> Json:
    return {field.name: value for field, value in ParseDict(config, message).ListFields()}


async def _result(sent: quorumq.RecordFuture | Exception) -> Json:
    if isinstance(sent, Exception):
        return {"error": encode_error(sent)}
    try:
        result = (await sent)._asdict()
    except quorumq.QuorumqError as error:
        return {"error": encode_error(error)}
    del result["topic"]
    return result
