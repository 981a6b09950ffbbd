"""The broker in memory: what one node would answer, without disks or network."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, NoReturn, Self

from quorumq import client as clients
from quorumq import methods
from quorumq.channel import Method
from quorumq.testing.catalog import Answer, MemoryCatalog
from quorumq.testing.consuming import MemoryConsuming
from quorumq.testing.in_process import InProcessCall, InProcessNetwork
from quorumq.testing.operating import MemoryOperating
from quorumq.testing.subscriptions import MemorySubscriptions
from quorumq.testing.tables import BrokerRefusal, MemoryClock, ProducerTable, status_of
from quorumq.testing.transactions import MemoryTransactions
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import security_pb2

ENDPOINT = "memory:9000"
_SECURITY_SERVICE = security_pb2.DESCRIPTOR.services_by_name["SecurityService"].full_name
_SECURITY_METHODS = [
    method
    for method in vars(methods).values()
    if isinstance(method, Method) and method.path.startswith(f"/{_SECURITY_SERVICE}/")
]


async def _refuse_security(_request: object, _call: object) -> NoReturn:
    raise BrokerRefusal(
        "FEATURE_NOT_ENABLED",
        "MemoryBroker has no users, tokens, ACLs or quotas; use `quorumq dev --secure` to try them",
    )


class MemoryBroker:
    """A broker that runs in the test's event loop, without disks or sockets.

    ```python
    from quorumq.testing import MemoryBroker

    async with MemoryBroker() as broker, await broker.connect() as client:
        await client.admin.create_topic("orders")
        print((await client.send("orders", b"2 teapots")).offset)
    ```

    ```text
    0
    ```

    It supports producers, readers, consumers of queues and streams, transactions, and these calls
    of `Client.admin`: `create_topic`, `delete_topic`, `metadata`, `list_offsets`, `commit`,
    `positions`, `create_subscription`, `describe_subscription`, `list_subscriptions`, `seek`,
    `purge`, `cancel_records`, `list_sessions`, `list_leases`, `list_transactions`,
    `describe_transaction`, `abort_transaction`, `declare_topic` and `declare_subscription`.

    Everything else raises FeatureNotEnabled. That includes compaction, protection, adding
    partitions, the selector of a consumer or a pull, and the queue settings `filter`, `selector`,
    `message_groups`, `tenant_header`, `single_active_consumer`, `leased_records_max`,
    `dead_letter_expired`, `idle_expiry_ms`, `accept_late_acks`, `count_every_delivery`,
    `lease_total_ms_max`, `paused`, `paused_until_ms`, `rate_limit` and `rate_period_ms`.

    Create it while the event loop is running.
    """

    def __init__(self) -> None:
        self._clock = MemoryClock()
        self._catalog = MemoryCatalog(self._clock, ENDPOINT)
        self._producers: dict[str, tuple[int, int]] = {}  # id and epoch, by name
        subscriptions = MemorySubscriptions(self._clock, self._catalog)
        answers = [
            *self._catalog.answers,
            Answer(methods.OPEN_PRODUCER, self._open_producer),
            Answer(methods.PRODUCE_STREAM, self._produce_stream),
            Answer(methods.READ, self._read),
            *(Answer(method, _refuse_security) for method in _SECURITY_METHODS),
            *subscriptions.answers,
            *MemoryConsuming(self._clock, subscriptions).answers,
            *MemoryOperating(self._clock, subscriptions).answers,
            *MemoryTransactions(self._clock, self._catalog, subscriptions).answers,
        ]
        by_path = {answer.method.path: answer for answer in answers}
        self._network = InProcessNetwork()
        self._server = self._network.serve(ENDPOINT, by_path, status_of=status_of)

    async def connect(self, **options: Any) -> clients.Client:
        """Returns a new client of this broker, which the caller must close.

        The options are those of `quorumq.connect` apart from TLS and credentials, such as `codec`.
        """
        return await clients.connect(ENDPOINT, channels=self._network.channel, **options)

    def disconnect(self) -> None:
        """Breaks all connections to simulate a network failure. Clients reconnect automatically."""
        self._server.cut()
        self._server.repair()

    async def close(self) -> None:
        """Stops the broker. Its data is not kept."""
        await self._server.stop()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # ----------------------------------------------------------------------------- produce, read

    async def _open_producer(self, request: Any, _call: object) -> pb.OpenProducerResponse:
        producer_id, epoch = self._producers.get(request.name, (self._clock.new_id(), 0))
        if request.name:
            self._producers[request.name] = producer_id, epoch + 1
        response = pb.OpenProducerResponse(producer_id=producer_id, epoch=epoch + 1)
        for topic in map(self._catalog.topic, request.topics):
            for partition in topic.partitions:
                known = partition.producers.setdefault(producer_id, ProducerTable())
                known.epoch = epoch + 1
                told = response.partitions.add(
                    topic=topic.info.name, topic_id=topic.info.topic_id, partition=partition.number
                )
                if known.next_sequence:
                    told.last_sequence = known.next_sequence - 1
                    told.last_offset = known.last_offset
        return response

    async def _produce_stream(self, requests: AsyncIterator[Any], call: InProcessCall) -> None:
        async for request in requests:
            produce = request.produce
            try:
                topic = self._catalog.topic(produce.topic, produce.topic_id)
                partition = topic.partitions[produce.partition]
                response = partition.produce(produce, self._clock.now_ms())
            except BrokerRefusal as refusal:
                response = pb.ProduceResponse(error=refusal.error)
            response.request_id = produce.request_id
            self._clock.tell()
            await call.write(pb.ProduceStreamResponse(produced=response))

    async def _read(self, request: pb.ReadRequest, call: InProcessCall) -> None:
        """The client names each partition and where it begins and ends."""
        partitions = self._catalog.topic(request.topic, request.topic_id).partitions
        reads = {read.partition: read for read in request.partitions}
        at = {number: read.start.offset for number, read in reads.items()}
        while at:
            before = dict(at)
            for number, offset in before.items():
                partition = partitions[number]
                end = partition.batch_end(offset)
                if reads[number].HasField("until_offset") and offset >= reads[number].until_offset:
                    del at[number]
                    ended = pb.EndOfPartition(partition=number, next_offset=offset)
                    await call.write(pb.ReadResponse(end_of_partition=ended))
                elif offset < end:
                    at[number] = end
                    delivery = partition.delivery(range(offset, end))
                    await call.write(pb.ReadResponse(delivery=delivery))
            if at == before:
                await self._clock.wait(float("inf"))
