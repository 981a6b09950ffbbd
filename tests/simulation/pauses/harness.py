"""Fills a queue, consumes it with the Python library, and notes when each message arrives."""

import asyncio
from bisect import bisect_left
from contextlib import asynccontextmanager
from random import Random

import quorumq
from tests.simulation.harness import simulated

WINDOW_S = 10.0


def now():
    return asyncio.get_running_loop().time()


def counts_per_window(times, since, until):
    """Returns the lowest and the highest number of arrivals in any 10 s of the interval."""
    times = sorted(times)
    edges = [at + shift for at in times for shift in (0, 1e-9, -WINDOW_S, 1e-9 - WINDOW_S)]
    starts = [since, *(at for at in edges if since <= at <= until - WINDOW_S)]
    counts = [bisect_left(times, at + WINDOW_S) - bisect_left(times, at) for at in starts]
    return min(counts), max(counts)


def connect(cluster, node_id=None):
    """Returns a client that knows all nodes, or one whose channels all lead to `node_id`."""
    endpoints = [cluster.client_endpoint(one) for one in ([node_id] if node_id else cluster.nodes)]

    def channel(endpoint):
        return cluster.clients.channel(endpoints[0] if node_id else endpoint)

    return quorumq.connect(endpoints, channels=channel, rng=Random(cluster.random.random()))


@asynccontextmanager
async def running(*activities):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(one) for one in activities]
        yield
        for task in tasks:
            task.cancel()


class Jobs:
    """Uses the subscription `q` of the topic `t`. `times` and `records` list the deliveries."""

    def __init__(self, cluster, client):
        self.cluster = cluster
        self.client = client
        self.times = []
        self.records = []

    async def create(self, partitions=1, **settings):
        admin = self.client.admin
        await admin.create_topic("t", partitions=partitions, placement="dedicated")
        await admin.create_subscription("t", "q", kind="queue", start="earliest", **settings)

    async def alter(self, **settings):
        await self.client.admin.alter_subscription("t", "q", **settings)

    async def fill(self, count, partition=0, **fields):
        async with self.client.producer("t") as producer:
            for _ in range(count):
                await producer.put(b"job", partition=partition, **fields)

    def leader_of(self, partition):
        broker = self.cluster.brokers()[0]
        group_id = broker.catalog.topic_by_name("default/t").group_ids[partition]
        return broker.router.leadership(group_id)[0]

    def note(self, records):
        self.times += [now()] * len(records)
        self.records += records

    async def consume(self, node_id, window=100, settle=lambda record: record.ack(), **options):
        async with (
            connect(self.cluster, node_id) as client,
            client.consumer("t", "q", window_records=window, **options) as consumer,
        ):
            while True:
                records = await consumer.getmany(window)
                self.note(records)
                for record in records:
                    settle(record)

    async def pull(self, node_id, count=10, wait_ms=5_000, **options):
        async with connect(self.cluster, node_id) as client:
            while True:
                records = await client.pull("t", "q", count, wait_ms=wait_ms, **options)
                self.note(records)
                if records:
                    await client.settle([one.receipt for one in records])
                else:
                    await asyncio.sleep(0.05)


@simulated.extend
async def with_jobs(cluster):
    async with connect(cluster) as client:
        yield Jobs(cluster, client)
