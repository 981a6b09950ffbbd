"""Grows a topic under load while connections break and nodes die."""

import asyncio

import pytest

from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.growth.harness import (
    KEYS,
    KeyHistory,
    cancel,
    create,
    read_all,
    subscribe,
)
from tests.simulation.loop import run_simulation

pytestmark = pytest.mark.exhaustive

ROUNDS = 25


async def grow_in_steps(client, random):
    for partitions in (3, 4, 7):
        await asyncio.sleep(random.choice([0, random.uniform(0, 3)]))
        while True:
            try:
                await client.admin.alter_topic("jobs", partitions=partitions)
                break
            except QuorumqError as error:
                if not error.retriable:
                    raise


async def produce_rounds(client, growing):
    async with client.producer("jobs") as producer:
        for number in range(ROUNDS):
            if number == ROUNDS - 1:
                await growing
            for key in range(KEYS):
                producer.send(b"%d" % number, key=b"k%d" % key)
            await asyncio.sleep(0.2)
        await producer.flush()


async def consume_into(client, name, history):
    async def handle(record):
        history.add(record.partition, record.key, record.value)
        await asyncio.sleep(0.005)

    async with client.consumer("jobs", name) as consumer:
        await consumer.run(handle)


def first_deliveries(history):
    """Drops repeated deliveries, which a fault may cause, and keeps the order of the first ones."""
    history.values = {key: list(dict.fromkeys(values)) for key, values in history.values.items()}
    return history


def run_with_faults(seed):
    async def main(random):
        cluster = SimCluster(random, nodes=3)
        await cluster.start()
        await create(cluster)
        await subscribe(cluster, "queue", "QUEUE", ordered_by_key=True)
        await subscribe(cluster, "stream", "STREAM")
        backend = ClusterBackend(cluster)
        histories = {"queue": KeyHistory(), "stream": KeyHistory()}
        async with await backend.connect() as client:
            consumers = [
                asyncio.ensure_future(consume_into(client, *pair))
                for pair in (*histories.items(), *histories.items())
            ]
            troubling = asyncio.ensure_future(backend.trouble(random))
            await produce_rounds(client, asyncio.ensure_future(grow_in_steps(client, random)))
            await cancel(troubling)
            await cluster.until(
                lambda: all(len(first_deliveries(h)) == ROUNDS * KEYS for h in histories.values()),
                "all records",
            )
            await cancel(*consumers)
        for history in (*histories.values(), await read_all(cluster)):
            history.assert_rounds(range(ROUNDS))
            assert max(history.partitions) == 6
        await cluster.close()

    run_simulation(main, seed=seed, until_s=600)


def test_each_key_keeps_its_order():
    run_with_faults(1)


@pytest.mark.parametrize("seed", [2, 3, 11])
def test_each_key_keeps_its_order_with_other_faults(seed):
    run_with_faults(seed)
