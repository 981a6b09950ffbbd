"""Performs operations one at a time, as the client process of `python -m bench counts`.

This file runs as a script with the client library of the measured checkout, so it imports nothing
from `bench`. It prints the id of the leader when it is ready. For each number on its standard
input, it then performs that many operations and prints a line.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import aio_pika
import grpc.aio
import uvloop
from aio_pika.abc import AbstractChannel, AbstractQueue

from quorumq import Client, connect
from quorumq.v1 import messaging_pb2, messaging_pb2_grpc, records_pb2

Operation = Callable[[], Awaitable[object]]
_BODY = os.urandom(100)
_SUBSCRIPTION = "workers"


@dataclass
class Workbench:
    """Creates a topic or a queue with one partition, and locates its leader. The addresses are in
    the order of the node ids, which start at 1."""

    client: Client
    name: str
    backlog: int
    servers: list[str]
    amqp_urls: list[str]

    async def leader(self) -> int:
        (partition,) = (await self.client.admin.metadata(self.name)).topics[0].partitions
        return int(partition.leader.node_id)

    async def create_topic(self) -> None:
        await self.client.admin.create_topic(self.name, partitions=1, replication_factor=3)
        await self.fill(1)

    async def fill(self, records: int) -> None:
        async with self.client.producer(self.name) as producer:
            for _ in range(records):
                producer.send(_BODY)

    @asynccontextmanager
    async def amqp_queue(
        self, messages: int
    ) -> AsyncIterator[tuple[AbstractChannel, AbstractQueue]]:
        async with await aio_pika.connect(self.amqp_urls[0]) as connection:
            channel = await connection.channel()
            await channel.declare_queue(
                self.name, durable=True, arguments={"x-queue-type": "quorum"}
            )
            await asyncio.gather(*(self.publish(channel) for _ in range(messages)))
        url = self.amqp_urls[await self.leader() - 1]
        async with await aio_pika.connect(url) as connection:
            channel = await connection.channel()
            yield channel, await channel.get_queue(self.name)

    async def publish(self, channel: AbstractChannel) -> None:
        message = aio_pika.Message(_BODY, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
        await channel.default_exchange.publish(message, self.name, mandatory=False)


@asynccontextmanager
async def produce(bench: Workbench) -> AsyncIterator[Operation]:
    await bench.create_topic()
    async with bench.client.producer(bench.name, linger_ms=0) as producer:
        yield lambda: producer.send_and_wait(_BODY)


@asynccontextmanager
async def unary(bench: Workbench) -> AsyncIterator[Operation]:
    await bench.create_topic()
    records = records_pb2.RecordList(records=[records_pb2.Record(value=_BODY)])
    batch = records_pb2.RecordBatch(record_count=1, records=records)
    request = messaging_pb2.ProduceRequest(topic=bench.name, batch=batch)
    async with grpc.aio.insecure_channel(bench.servers[await bench.leader() - 1]) as channel:
        stub = messaging_pb2_grpc.MessagingServiceStub(channel)
        yield lambda: stub.Produce(request, timeout=10)


@asynccontextmanager
async def job(bench: Workbench) -> AsyncIterator[Operation]:
    await bench.create_topic()
    await bench.client.admin.create_subscription(
        bench.name, _SUBSCRIPTION, kind="queue", start="earliest"
    )
    await bench.fill(bench.backlog)
    async with bench.client.consumer(bench.name, _SUBSCRIPTION, window_records=1) as consumer:
        records = aiter(consumer)

        async def work() -> None:
            (await anext(records)).ack()

        yield work


@asynccontextmanager
async def amqp_publish(bench: Workbench) -> AsyncIterator[Operation]:
    async with bench.amqp_queue(1) as (channel, _):
        yield lambda: bench.publish(channel)


@asynccontextmanager
async def amqp_job(bench: Workbench) -> AsyncIterator[Operation]:
    async with bench.amqp_queue(bench.backlog) as (channel, queue):
        await channel.set_qos(prefetch_count=1)
        async with queue.iterator() as messages:

            async def work() -> None:
                await (await anext(messages)).ack()

            yield work


@asynccontextmanager
async def amqp_get(bench: Workbench) -> AsyncIterator[Operation]:
    async with bench.amqp_queue(bench.backlog) as (_, queue):

        async def work() -> None:
            await (await queue.get(timeout=30)).ack()

        yield work


OPERATIONS = {
    operation.__name__.replace("_", "-"): operation
    for operation in (produce, unary, amqp_publish, job, amqp_job, amqp_get)
}


async def _serve(name: str, servers: str, amqp_urls: str, backlog: str) -> None:
    requests = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(requests), sys.stdin
    )
    async with await connect(servers) as client:
        bench = Workbench(
            client, f"counts-{name}", int(backlog), servers.split(","), amqp_urls.split(",")
        )
        async with OPERATIONS[name](bench) as operation:
            print(await bench.leader(), flush=True)
            async for count in requests:
                for _ in range(int(count)):
                    await operation()
                print(flush=True)
        print(await bench.leader(), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(*sys.argv[1:]))
