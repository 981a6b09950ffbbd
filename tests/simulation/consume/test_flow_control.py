"""Publishers are slowed while consumers wait for the broker, and at no other time.

Virtual time has no CPU limit, so slow flushes make the broker the bottleneck. The publisher, the
leader and the consumer are on three different nodes.
"""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from node.api.context import RequestContext
from node.delivery.queue.flow_control import PAUSE_S_MAX
from node.protocols.activemq.openwire.commands import WireQueue
from node.protocols.amqp import methods as m
from quorumq.v1.records_pb2 import Record
from tests.simulation.harness import simulated
from tests.simulation.message_cost.clients import PROTOCOLS, Amqp, Native, OpenWire, QueueCluster
from tests.simulation.network import NetworkFaults
from tests.tiers import tiered

WINDOW = 20
BURST = 60

with_slow_disks = simulated(
    kind=QueueCluster,
    faults=NetworkFaults.fixed_delay(1),
    sync_delay_s=lambda: 0.1,
    checkpoint_entries_max=10_000,
)


class Load:
    """Counts the messages of one queue's publisher and consumer."""

    published = 0
    consumed = 0

    @classmethod
    async def open(cls, cluster, protocol=Amqp, name="jobs", window=WINDOW):
        self = cls()
        self.receiving = protocol(cluster, name, window)
        await self.receiving.create()
        leader_id = await self.receiving.leader_id()
        await self.receiving.open(leader_id % 3 + 1)
        # This client's own consumer takes one message, and never acknowledges it.
        self.sending = protocol(cluster, name, window=1)
        self.publisher_node_id = (leader_id + 1) % 3 + 1
        await self.sending.open(self.publisher_node_id)
        return self

    async def send(self, count):
        await asyncio.gather(*(self.sending.send(b"x") for _ in range(count)))
        self.published += count

    async def publish(self, burst=BURST):
        while True:
            await self.send(burst)

    async def consume(self, job_s=0):
        while True:
            await self.receiving.consume()
            self.consumed += 1
            if job_s:
                await asyncio.sleep(job_s)


@asynccontextmanager
async def running(*jobs):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(job) for job in jobs]
        yield
        for task in tasks:
            task.cancel()


def delayed(cluster):
    return sum(broker.counters.delayed_confirmations for broker in cluster.brokers())


async def until_idle(cluster):
    tables = [node.services._producing.node.pauses for node in cluster.nodes.values()]
    await cluster.until(lambda: not any(one.lagging or one.slowed for one in tables), "idleness")


async def flood(channel, load):
    """Publishes without confirmations, as fast as the node reads."""
    while True:
        if not channel.client.socket.is_paused:
            for _ in range(BURST):
                channel.publish("jobs", bytes(5_000))
            load.published += BURST
        await asyncio.sleep(0.1)


@pytest.mark.parametrize(
    "protocol", tiered(["amqp", "native", "amqp10", "openwire", "stomp"], longer=1)
)
@with_slow_disks
async def test_ready_consumers_get_what_is_published(cluster, *, protocol):
    load = await Load.open(cluster, PROTOCOLS[protocol])
    async with running(load.publish(), load.consume()):
        await asyncio.sleep(12)
    assert load.consumed >= 0.9 * load.published > 500
    assert delayed(cluster)
    await load.sending.close()
    await load.receiving.close()


async def assert_consumer_keeps_up(cluster, load, *jobs):
    async with running(*jobs):
        await asyncio.sleep(8)
    assert load.consumed > 200
    assert load.published - load.consumed <= 3 * BURST
    assert delayed(cluster)


async def amqp_transactions(load):
    channel = await load.receiving.consumer.client.channel()
    await channel.call(m.TxSelect())
    while True:
        for _ in range(BURST):
            channel.publish("jobs")
        await channel.call(m.TxCommit())
        load.published += BURST


async def jms_transactions(load):
    client = load.receiving.consumer.client
    while True:
        transaction, _ = client.begin()
        await client.send(WireQueue("jobs"), *"x" * BURST, transaction=transaction)
        await client.commit(transaction)
        load.published += BURST


async def native_transactions(load):
    while True:
        async with load.sending.client.transaction() as transaction:
            for _ in range(BURST):
                transaction.send("jobs", b"x")
        load.published += BURST


@pytest.mark.parametrize(
    ("protocol", "publish"),
    [(Amqp, amqp_transactions), (OpenWire, jms_transactions), (Native, native_transactions)],
)
@with_slow_disks
async def test_transactions_are_slowed(cluster, *, protocol, publish):
    load = await Load.open(cluster, protocol)
    await assert_consumer_keeps_up(cluster, load, publish(load), publish(load), load.consume())
    await load.sending.close()
    await load.receiving.close()


@pytest.mark.parametrize("window", [WINDOW, 4 * WINDOW])
@with_slow_disks
async def test_a_consumer_that_acknowledges_in_transactions_keeps_up(cluster, *, window):
    load = await Load.open(cluster, window=window)
    channel = load.receiving.consumer
    await channel.call(m.TxSelect())

    async def consume():
        while True:
            for _ in range(WINDOW):
                await load.receiving.consume()
            await channel.call(m.TxCommit())
            load.consumed += WINDOW

    await assert_consumer_keeps_up(cluster, load, load.publish(WINDOW), consume())


async def selecting_load(cluster, one_in):
    """Returns a load that counts only the messages that its consumer's selector matches."""
    load = await Load.open(cluster, OpenWire)
    queue = WireQueue("jobs")
    unselective = load.receiving.consumer
    unselective.close()
    load.receiving.consumer = await unselective.client.consume(queue, WINDOW, selector="n = 0")

    async def send(count):
        sends = (
            load.sending.producer.send(queue, "x", properties={"n": number % one_in})
            for number in range(count)
        )
        await asyncio.gather(*sends)
        load.published += count // one_in

    load.send = send
    return load


@with_slow_disks
async def test_a_consumer_with_a_selector_gets_what_matches(cluster):
    load = await selecting_load(cluster, one_in=2)
    await assert_consumer_keeps_up(cluster, load, load.publish(2 * BURST), load.consume())
    assert load.published > 400  # The backlog of other messages does not hold the publisher back.
    await until_idle(cluster)


@pytest.mark.parametrize(("one_in", "job_s"), [(BURST, 0), (2, 0.1)])
@with_slow_disks
async def test_few_matches_or_slow_work_delay_no_publisher(cluster, *, one_in, job_s):
    load = await selecting_load(cluster, one_in)
    async with running(load.publish(), load.consume(job_s)):
        await asyncio.sleep(4)
    assert load.consumed > 10
    assert not delayed(cluster)


@with_slow_disks
async def test_a_publisher_without_confirmations_is_read_more_slowly(cluster):
    load = await Load.open(cluster)
    channel = await cluster.channel(load.publisher_node_id)
    await channel.declare("replies")
    await channel.consume("replies")  # Only a consumer of the slowed queue would exempt it.
    async with running(flood(channel, load), load.consume()):
        await asyncio.sleep(3)
        published, consumed = load.published, load.consumed
        await asyncio.sleep(4)
    assert load.consumed - consumed >= 0.9 * (load.published - published) > 200


@with_slow_disks
async def test_a_fan_out_follows_its_starved_consumer(cluster):
    load = await Load.open(cluster)
    channel = load.sending.producer
    for name in ("jobs", *(f"unread-{number}" for number in range(17))):
        await channel.declare(name, {"x-queue-type": "quorum"}, durable=True)
        await channel.call(m.QueueBind(queue=name, exchange="amq.fanout"))
    channel.publish = partial(channel.publish, exchange="amq.fanout")
    async with running(load.publish(), load.consume()):
        await asyncio.sleep(8)
    assert load.consumed >= 0.9 * load.published > 500
    assert any(broker.counters.grouped_copies for broker in cluster.brokers())


@pytest.mark.parametrize(
    ("protocol", "window", "job_s"),
    [("amqp", WINDOW, 0.05), ("native", WINDOW, 0.05), ("amqp", WINDOW, 60), ("amqp", 1, 0)],
)
@with_slow_disks
async def test_a_slow_consumer_delays_no_publisher(cluster, *, protocol, window, job_s):
    load = await Load.open(cluster, PROTOCOLS[protocol], window=window)
    async with running(load.consume(job_s)):
        await load.send(30)
        await asyncio.sleep(3)  # Waiting at an empty queue does not count.
        async with running(load.publish(burst=20)):
            await asyncio.sleep(3)
    assert load.published > 2 * load.consumed > 0
    assert not delayed(cluster)
    await load.sending.close()
    await load.receiving.close()


@pytest.mark.parametrize(("job_s", "is_slowed"), [(0, True), (0.4, False)])
@with_slow_disks
async def test_only_prompt_workers_with_a_window_of_one_count(cluster, *, job_s, is_slowed):
    load = await Load.open(cluster, window=1)

    async def work():
        channel = await load.receiving.consumer.client.channel()
        await channel.call(m.BasicQos(prefetch_count=1))
        await channel.consume("jobs")
        while True:
            (message,) = await channel.take()
            await asyncio.sleep(job_s)
            channel.ack(message.method.delivery_tag)

    async with running(load.publish(), *(work() for _ in range(WINDOW))):
        await asyncio.sleep(4)
    assert bool(delayed(cluster)) == is_slowed


@with_slow_disks
async def test_publishers_continue_while_an_old_backlog_drains(cluster):
    load = await Load.open(cluster)
    await load.send(1_000)
    async with running(load.consume()):
        async with running(load.publish(burst=3)):
            await asyncio.sleep(2)
        assert not delayed(cluster)
        load.published = load.consumed = 0
        async with running(load.publish()):
            await asyncio.sleep(4)
    assert load.consumed > load.published > load.consumed / 3


@with_slow_disks
async def test_pauses_end_when_the_consumer_stops(cluster):
    load = await Load.open(cluster)
    async with running(load.publish()):
        async with running(load.consume()):
            await cluster.until(lambda: delayed(cluster) > 2, "pauses")
        await asyncio.sleep(PAUSE_S_MAX)
        before = delayed(cluster)
        await asyncio.sleep(1)
        assert delayed(cluster) == before
    await until_idle(cluster)


@with_slow_disks
async def test_acknowledgements_pass_the_slowed_messages_of_their_channel(cluster):
    load = await Load.open(cluster)
    channel = load.receiving.consumer
    async with running(flood(channel, load), load.consume()):
        await cluster.until(lambda: delayed(cluster), "a pause")
        for _ in range(4):
            before = load.consumed
            await asyncio.sleep(0.5)
            assert load.consumed >= before + 2 * WINDOW
            assert not channel.client.socket.is_paused


@with_slow_disks
async def test_a_pause_ends_before_a_deadline_and_at_a_shutdown(cluster):
    load = await Load.open(cluster)
    await load.send(1)
    services = cluster.nodes[load.publisher_node_id].services
    catalog = cluster.brokers()[0].router.catalog
    name, _ = catalog.place_of(load.sending.group_id)
    topic = catalog.topic_by_name(name)
    services._producing.node.pauses.begin(topic.number, 60_000)
    async with asyncio.timeout(1) as timeout:
        context = RequestContext(deadline=timeout.when())
        (outcome,) = await services.api.publisher.publish(name, [Record()], context)
    assert (outcome.offset, delayed(cluster)) == (1, 1)
    async with running(load.send(1)):
        await cluster.until(lambda: delayed(cluster) == 2, "a pause")
        services.start_draining()
        await asyncio.sleep(0.1)
    assert load.published == 2
