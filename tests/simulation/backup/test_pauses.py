"""The holds of a backup delay the clients of every protocol, and fail none of their requests."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from node.cli.backup.calls import BackupCalls
from node.cli.backup.commit_hold import HELD_S_MAX, CommitHold
from node.cli.backup.settlement_hold import settlements_held
from tests.integration.backups import produce, pull, values
from tests.simulation.backup.harness import BackupScene, drain, with_backups
from tests.simulation.matrix import transactors
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.pauses.harness import connect, running
from tests.simulation.pauses.links import LINKS, open_link, subscribe_to_jobs, with_ports
from tests.tiers import tiered

pytestmark = pytest.mark.longer

LONG_S = 12  # Longer than a node waits for a leader.


@asynccontextmanager
async def commits_held(client):
    hold = CommitHold(BackupCalls(client))
    await hold.begin()
    async with running(hold.keep_renewing()):
        yield
    assert await hold.end()


def long_settlement_hold(client):
    return settlements_held(BackupCalls(client), 2 * LONG_S)


@pytest.mark.parametrize(
    ("held", "seconds"), [(commits_held, HELD_S_MAX - 1), (long_settlement_hold, LONG_S)]
)
@with_backups
async def test_a_native_commit_waits_for_the_longest_pause(scene, *, held, seconds):
    client = scene.client
    await client.admin.create_topic("payments")
    await client.routing.declare_queue("orders")
    await produce(client, "orders", [b"first", b"second"])

    async def pay(order):
        async with client.transaction() as tx:
            tx.ack(order)
            tx.send("payments", order.record.value)

    first, second = await pull(client, "orders", "queue", 2)
    await pay(first)
    async with held(client):
        paying = asyncio.create_task(pay(second))
        await asyncio.sleep(seconds)
        assert not paying.done()
    await paying
    assert await values(client, "payments") == [b"first", b"second"]
    assert await drain(client, "orders") == []


@pytest.mark.parametrize(
    "protocol", tiered([transactors.Amqp, transactors.Jms, transactors.Stomp, transactors.Amqp10])
)
@with_every_client
async def test_the_commit_of_another_protocol_waits_for_the_longest_pause(clients, *, protocol):
    await clients.amqp.declare("out")
    transactor = await protocol.with_job(clients)
    await transactor.send("result", queue="out")
    async with connect(clients.cluster, 1) as client:
        await client.admin.create_topic("first", partitions=2)
        async with client.transaction() as tx:  # This creates the coordinators.
            tx.send("first", b"", partition=0)
            tx.send("first", b"", partition=1)
        async with commits_held(client):
            committing = asyncio.create_task(transactor.commit())
            await asyncio.sleep(HELD_S_MAX - 1)
            assert not committing.done()
    await committing
    assert not await transactor.has_job_back()
    assert await clients.amqp.count("out") == 1


@pytest.mark.parametrize(
    "protocol", tiered([one for one in LINKS if one != "stomp groups"], quick=5)
)
def test_no_acknowledgement_passes_a_hold_and_none_fails(protocol, monkeypatch):
    async def scenario(cluster):
        consumer = await open_link(cluster, protocol, 1, "consumer")
        producer = await open_link(cluster, protocol, 1, "producer")
        await subscribe_to_jobs(consumer, protocol)
        await producer.publish([b"1"])
        (first,) = await next_arrivals(consumer)
        async with connect(cluster, 1) as client, long_settlement_hold(client):
            acknowledging = asyncio.create_task(consumer.acknowledge([first.handle]))
            async with asyncio.timeout(0.5):
                await producer.publish([b"2"])
            async with asyncio.timeout(1):  # Its reads must not wait for the acknowledgement.
                await BackupScene(cluster, client).create()
            await asyncio.sleep(LONG_S)
            assert acknowledged_records(cluster) == 0
        await acknowledging
        assert [one.body for one in await next_arrivals(consumer)] == [b"2"]
        await cluster.until(lambda: acknowledged_records(cluster) == 1, "the ack", within_s=1)
        await consumer.close()
        await producer.close()

    with_ports(monkeypatch)(nodes=1).run(scenario)


async def next_arrivals(link):
    while not (arrived := await link.receive()):
        pass
    return arrived


def acknowledged_records(cluster):
    (broker,) = cluster.brokers()
    machines = (local.store.machine for local in broker.router.led())
    return sum(queue.account.acknowledged for one in machines for queue in one.queues)
