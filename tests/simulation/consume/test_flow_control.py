"""A publisher is slowed only while a node on its path is short of CPU, and above its fair share.

Virtual time has no CPU limit, so the tests set the nodes' load. Slow flushes and a slow network
give each round trip a duration.
"""

import asyncio

import pytest

from node.messaging.live.subscribers import SpaceSubscribers
from node.protocols.amqp import methods as m
from tests import work_clock
from tests.simulation.consume.floods import (
    FLOODS,
    PREFETCH,
    Amqp,
    FloodedCluster,
    MqttCleanSession,
    running,
)
from tests.simulation.harness import simulated
from tests.simulation.message_cost import clients
from tests.simulation.network import NetworkFaults

pytestmark = pytest.mark.longer

with_slow_rounds = simulated(
    kind=FloodedCluster,
    faults=NetworkFaults.fixed_delay(40),
    sync_delay_s=lambda: 0.02,
    checkpoint_entries_max=10_000,
)


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    """Lets a flood consist of fewer messages, which are costly to simulate."""
    for module in ("log.produce.flow_control", "messaging.routing.publisher"):
        monkeypatch.setattr(f"node.{module}.WINDOW_BYTES_MIN", 128 << 10)


def make_busy(cluster, *node_ids):
    """Makes these nodes short of CPU, and the others idle."""
    for node_id, node in cluster.nodes.items():
        node.busy_s = asyncio.get_running_loop().time if node_id in node_ids else float


def delayed(cluster):
    return sum(broker.counters.delayed_confirmations for broker in cluster.brokers())


async def rates(flood, seconds):
    """Returns how many messages are published and consumed per second from now on."""
    published, consumed = flood.published, flood.consumed
    await asyncio.sleep(seconds)
    return (flood.published - published) / seconds, (flood.consumed - consumed) / seconds


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", FLOODS)
@with_slow_rounds
async def test_a_flood_yields_to_deliveries_only_on_busy_nodes(cluster, *, kind):
    flood = kind(cluster)
    await flood.open()
    async with running(flood.publish(), flood.consume()):
        # Messages move in bursts of hundreds, so one more or less must not decide the ratio.
        published, consumed = await rates(flood, 3)
        assert published > 1.5 * consumed > 0
        assert not delayed(cluster)

        make_busy(cluster, 1, 2, 3)
        await asyncio.sleep(1.5)
        published, consumed = await rates(flood, 2)
        assert consumed >= 0.9 * published > 0
        assert delayed(cluster)
    await flood.close()


async def open_flood(cluster):
    flood = Amqp(cluster)
    await flood.open()
    return flood


@pytest.mark.parametrize(
    ("node", "is_slowed"),
    [("leader_id", True), ("publisher_node_id", True), ("consumer_node_id", False)],
)
@with_slow_rounds
async def test_only_the_nodes_on_its_path_slow_a_publisher(cluster, *, node, is_slowed):
    flood = await open_flood(cluster)
    make_busy(cluster, getattr(flood, node))
    async with running(flood.publish(), flood.consume()):
        await asyncio.sleep(2)
    assert bool(delayed(cluster)) == is_slowed


@pytest.mark.parametrize("job_s", [60, 0.5])
@with_slow_rounds
async def test_a_publisher_may_use_all_of_a_node_that_delivers_little(cluster, *, job_s):
    flood = await open_flood(cluster)
    make_busy(cluster, 1, 2, 3)

    async def work():
        while True:
            await asyncio.sleep(job_s)
            await flood.take()

    async with running(flood.publish(), work()):
        await asyncio.sleep(3)
    assert flood.published > 3 * flood.pipelined
    assert not delayed(cluster)


async def assert_limit_ends(cluster):
    await asyncio.sleep(2.5)
    before = delayed(cluster)
    await asyncio.sleep(0.5)
    assert delayed(cluster) == before


@pytest.mark.exhaustive
@pytest.mark.parametrize("ending", ["load", "consumer"])
@with_slow_rounds
async def test_the_limit_ends_with_its_cause(cluster, *, ending):
    flood = await open_flood(cluster)
    make_busy(cluster, 1, 2, 3)
    async with running(flood.publish()):
        async with running(flood.consume()):
            await cluster.until(lambda: delayed(cluster) > 10, "a limit")
            if ending == "load":
                make_busy(cluster)
                await assert_limit_ends(cluster)
        if ending == "consumer":
            await assert_limit_ends(cluster)


@pytest.mark.exhaustive
@with_slow_rounds
async def test_a_single_message_does_not_wait_for_the_flood_beside_it(cluster):
    flood = await open_flood(cluster)
    light = clients.Amqp(cluster, "jobs", window=1)
    await light.open(flood.publisher_node_id)
    now = asyncio.get_running_loop().time

    async def longest_wait_s():
        waits_s = []
        for _ in range(10):
            began_at = now()
            await light.send(b"x")
            waits_s.append(now() - began_at)
        return max(waits_s)

    alone_s = await longest_wait_s()
    make_busy(cluster, 1, 2, 3)
    async with running(flood.publish(), flood.consume()):
        await cluster.until(lambda: delayed(cluster), "a limit")
        # It can arrive just after a batch of the flood has left, and then goes with the next one.
        assert await longest_wait_s() < 3 * alone_s


async def with_backlog(cluster):
    flood = await open_flood(cluster)
    await asyncio.gather(*(flood.send() for _ in range(30 * PREFETCH)))
    make_busy(cluster, 1, 2, 3)
    return flood


@pytest.mark.exhaustive
@with_slow_rounds
async def test_a_publisher_within_its_share_continues_while_a_backlog_drains(cluster):
    flood = await with_backlog(cluster)
    async with running(flood.consume()):
        for _ in range(4):
            await asyncio.gather(*(flood.send() for _ in range(PREFETCH // 2)))
            await asyncio.sleep(0.4)
        assert cluster.brokers()[0].cluster.load_of(flood.leader_id).backlogs
    assert not delayed(cluster)


@pytest.mark.exhaustive
@with_slow_rounds
async def test_a_client_that_publishes_what_it_consumes_is_not_slowed(cluster):
    flood = await with_backlog(cluster)
    await clients.Amqp(cluster, "results").create()
    channel = flood.receiving.consumer
    await channel.call(m.BasicQos(prefetch_count=PREFETCH))
    for _ in range(20 * PREFETCH):
        (message,) = await channel.take()
        channel.publish("results", b"x")
        channel.ack(message.method.delivery_tag)
    assert not delayed(cluster)


async def keep_busy():
    """Gives each iteration of the event loop a duration."""
    while True:
        asyncio.get_running_loop().spend(0.01)
        await asyncio.sleep(0)


@pytest.mark.exhaustive
@simulated(kind=FloodedCluster, faults=NetworkFaults.fixed_delay(1))
async def test_a_node_that_delivers_slowly_loses_no_messages_of_qos_0(cluster, *, monkeypatch):
    work_clock.make_costly(monkeypatch, SpaceSubscribers, "_deliver", 1_000_000)
    monkeypatch.setattr("node.messaging.live.link._BATCH_BYTES", 100_000)
    flood = MqttCleanSession(cluster)
    await flood.open()
    async with running(keep_busy()):
        for _ in range(1_500):
            await flood.client.publish("jobs", b"x", qos=0)
        await asyncio.sleep(10)
    assert not any(broker.counters.live_dropped_messages for broker in cluster.brokers())
    await flood.subscriber.take(1_500)
