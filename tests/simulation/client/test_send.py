"""Tests that `client.send` keeps its time limit and follows a topic that was created again."""

import asyncio

import pytest

from quorumq import errors
from quorumq.testing import MemoryBroker
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation


async def values(client):
    return sorted([record.value async for record in client.reader("t", follow=False)])


@pytest.mark.parametrize("timeout_ms", [None, 20_000])
@simulated(nodes=1)
async def test_sends_follow_a_recreated_topic(cluster, *, timeout_ms):
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client, await backend.connect() as operator:

        async def recreate(**settings):
            await operator.admin.delete_topic("t")
            await operator.admin.create_topic("t", **settings)

        await operator.admin.create_topic("t", partitions=2)
        await client.send("t", b"old")
        await recreate(partitions=2)
        bodies = [b"%d" % number for number in range(10)]
        await asyncio.gather(*(client.send("t", b, key=b, timeout_ms=timeout_ms) for b in bodies))
        assert await values(operator) == bodies

        await recreate(partitions=3)
        stored = await client.send("t", b"new", partition=2, timeout_ms=timeout_ms)
        assert (stored.partition, stored.offset) == (2, 0)

        await operator.admin.delete_topic("t")
        with pytest.raises(errors.TopicNotFound):
            await client.send("t", b"nowhere", timeout_ms=timeout_ms)


@pytest.mark.parametrize("is_open", [False, True])
def test_sends_time_out_during_an_outage_and_tell_the_truth(is_open):
    async def scenario():
        now = asyncio.get_running_loop().time
        async with MemoryBroker() as broker, await broker.connect() as client:
            await client.admin.create_topic("t")
            if is_open:
                await client.send("t", b"before")
            broker._server.cut()
            withdrawn = set()
            for number in range(5):
                began = now()
                with pytest.raises(errors.DeliveryTimeout) as failed:
                    await client.send("t", b"%d" % number, timeout_ms=3_000)
                assert now() - began == pytest.approx(3)
                if failed.value.outcome_known:
                    withdrawn.add(b"%d" % number)
            broker._server.repair()
            await client.send("t", b"after", timeout_ms=60_000)
            stored = await values(client)
            assert b"after" in stored
            assert len(withdrawn) >= 4
            assert not withdrawn.intersection(stored)

    run_simulation(lambda _: scenario(), seed=1)


def test_a_timeout_spares_the_other_records_of_its_batch_and_does_not_delay_closing():
    async def scenario():
        now = asyncio.get_running_loop().time
        async with MemoryBroker() as broker, await broker.connect() as client:
            await client.admin.create_topic("t")
            await client.send("t", b"before")
            broker._server.cut()
            asyncio.get_running_loop().call_later(5, broker._server.repair)
            hasty, patient = await asyncio.gather(
                client.send("t", b"hasty", timeout_ms=1_000),
                client.send("t", b"patient"),
                return_exceptions=True,
            )
            assert isinstance(hasty, errors.DeliveryTimeout)
            assert not hasty.outcome_known
            assert patient.offset == 2

            with pytest.raises(ValueError, match="timeout_ms must be positive"):
                await client.send("t", b"", timeout_ms=0)
            broker._server.cut()
            with pytest.raises(errors.DeliveryTimeout):
                await client.send("t", b"last", timeout_ms=1_000)
            began = now()
            await client.close()
            assert now() - began < 1

    run_simulation(lambda _: scenario(), seed=1)


@simulated(nodes=1)
async def test_publishing_converts_values(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        queue = await client.routing.declare_queue("jobs")
        await client.routing.publish("", {"id": 1}, routing_key="jobs")
        async with client.transaction() as tx:
            tx.publish("", "text", routing_key="jobs")
        async with client.consumer(queue.queue.topic, queue.queue.subscription) as consumer:
            assert [(await anext(consumer)).value for _ in range(2)] == [b'{"id":1}', b"text"]
