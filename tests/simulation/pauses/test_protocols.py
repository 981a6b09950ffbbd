"""Pauses and limits a queue of each protocol through a policy, while its consumer works."""

import asyncio
from functools import partial

import pytest

from tests.simulation.pauses.harness import connect, counts_per_window, now, running
from tests.simulation.pauses.links import LINKS, open_link, subscribe_to_jobs, with_ports

MESSAGES = 360
RATE = 10


async def set_policy(cluster, **settings):
    async with connect(cluster, 3) as operator:
        # An SQS queue has a retention, which continues during a pause.
        await operator.policies.set_policy("incident", ".*", allow_data_loss=True, **settings)


@pytest.mark.exhaustive
@pytest.mark.parametrize("protocol", LINKS)
def test_a_consumer_obeys_a_pause_and_a_limit(protocol, monkeypatch):
    times = []
    received = []

    async def consume(link):
        while True:
            if arrived := await link.receive():
                times.extend([now()] * len(arrived))
                received.extend(one.body for one in arrived)
                await link.acknowledge([one.handle for one in arrived])

    async def scenario(cluster):
        consumer = await open_link(cluster, protocol, 1, "consumer")
        producer = await open_link(cluster, protocol, 2, "producer")
        await subscribe_to_jobs(consumer, protocol)
        bodies = [b"%d" % number for number in range(MESSAGES)]
        async with running(consume(consumer)):
            publishing = asyncio.ensure_future(producer.publish(bodies[:150]))
            await cluster.until(lambda: times, "a delivery")
            await set_policy(cluster, paused=True)
            paused_at = now()
            await publishing
            await producer.publish(bodies[150:])
            await asyncio.sleep(3)
            assert times[-1] <= paused_at

            await set_policy(cluster, rate_limit=RATE)
            resumed_at = now()
            await asyncio.sleep(11)
            least, most = counts_per_window(times, resumed_at, now())
            assert 9 * RATE <= least <= most <= 11 * RATE

            await set_policy(cluster, rate_limit=1_000)
            await cluster.until(lambda: len(received) >= MESSAGES, "the rest", within_s=5)
        assert sorted(received) == sorted(bodies)
        await consumer.close()
        await producer.close()

    with_ports(monkeypatch).run(scenario)


def test_redis_claims_are_deliveries(monkeypatch):
    async def scenario(cluster):
        link = await open_link(cluster, "redis", 1, "first")
        await link.declare("jobs", is_temporary=False)
        await link.publish([b"job"] * 10)
        ids = [one.handle for one in await link.receive()]
        claim = partial(link.socket.call, "XCLAIM", "jobs", "workers", "second", 0, *ids)
        auto_claim = partial(link.socket.call, "XAUTOCLAIM", "jobs", "workers", "second", 0, "0")
        await set_policy(cluster, paused=True)
        assert await claim() == []
        assert (await auto_claim())[1] == []
        assert await claim("JUSTID") == ids
        await set_policy(cluster, rate_limit=2)
        await asyncio.sleep(1)
        assert len(await claim()) == 1
        await asyncio.sleep(1)
        assert len((await auto_claim())[1]) == 1

    with_ports(monkeypatch).run(scenario)


@pytest.mark.parametrize("settings", [{"paused": True}, {"rate_limit": 10}], ids=str)
def test_a_drain_does_not_wait_for_messages_that_are_held_back(settings, monkeypatch):
    async def scenario(cluster):
        link = await open_link(cluster, "amqp", 1, "producer")
        await link.declare("jobs", is_temporary=False)
        await link.publish([b"job"] * 100)
        await set_policy(cluster, **settings)
        receiver = await (await cluster.session(2)).receiver("/queues/jobs", 0)
        began = now()
        receiver.flow(100, drain=True)
        await receiver.until(lambda: receiver.credit == 0)
        assert now() < began + 0.5
        assert bool(receiver.deliveries) == ("rate_limit" in settings)

    with_ports(monkeypatch).run(scenario)
