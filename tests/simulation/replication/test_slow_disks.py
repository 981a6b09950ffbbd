"""A cluster whose disks are equally slow works slowly, keeps its leaders and says why."""

import asyncio

import pytest

import quorumq
from cluster.tasks import TaskGroup
from tests.simulation.harness import simulated
from tests.simulation.replication.disk_scene import PARTITIONS, Scene, with_topic
from tests.tiers import tiered

pytestmark = pytest.mark.longer

FLUSHES_S = (2.0, 0.4, 0.7, 1.3)
WARNING = "its disk is slow: a flush takes"


def slow_down(scene, flush_s, *node_ids):
    for engine in scene.engines(*node_ids or scene.cluster.machines):
        engine.slower_s = flush_s


async def send_to_all(scene, *, within_s):
    async with asyncio.timeout(within_s):
        await asyncio.gather(*map(scene.send, range(PARTITIONS)))


async def until_ready(node, *, within_s):
    async with asyncio.timeout(within_s):
        await node.starting
        while await node.broker.cluster.readiness.check():  # noqa: ASYNC110
            await asyncio.sleep(1)


@pytest.mark.parametrize("flush_s", tiered(FLUSHES_S))
@pytest.mark.parametrize(
    ("nodes", "workers", "slow"),
    tiered([(3, 1, ()), (3, 1, (2, 3)), (1, 1, ()), (5, 1, (1, 2, 3)), (3, 2, ())]),
)
@pytest.mark.parametrize("is_busy", tiered([False, True]))
@with_topic
async def test_leaders_stay_and_the_cause_is_reported_until_it_ends(
    scene, *, nodes, workers, slow, flush_s, is_busy, caplog
):
    await send_to_all(scene, within_s=0.1)  # The client gets its producer id.
    if is_busy:
        sending = asyncio.create_task(send_to_all(scene, within_s=3 * flush_s))
        await asyncio.sleep(0.002)
    assert "disk" not in caplog.text
    changes = scene.changes
    slow_down(scene, flush_s, *slow)
    if is_busy:
        await sending
    for _ in range(4):
        await send_to_all(scene, within_s=3 * flush_s)
    await scene.stays_calm(2 * flush_s)
    assert scene.changes == changes
    health = await scene.health()
    assert all(WARNING in line for line in health)
    assert {int(line.split(":")[0][5:]) for line in health} == set(slow or scene.cluster.machines)
    assert "the disk is slow" in caplog.text

    slow_down(scene, 0.0)
    await scene.stays_calm(12)  # Idle nodes must notice the recovery too.
    assert await scene.health() == []
    assert "the disk is no longer slow" in caplog.text
    engine = scene.cluster.nodes[1].engine
    syncs = engine.syncs
    await asyncio.sleep(16)
    assert engine.syncs - syncs < 3  # It no longer measures its disk every 5 s.
    assert scene.disks(1)[0].allowing_for_writes(1.0) == 1.0
    await send_to_all(scene, within_s=0.1)


@pytest.mark.parametrize("flush_s", tiered(FLUSHES_S))
@pytest.mark.parametrize("is_known", tiered([False, True]))
@pytest.mark.parametrize("seed", range(3))
@with_topic
async def test_a_dead_leader_is_replaced_and_its_node_returns(scene, *, flush_s, is_known, seed):
    """Unless the slowness `is_known`, the votes are the first slow writes."""
    cluster = scene.cluster
    node = cluster.nodes[3]
    groups = [one.group for one in node.broker.router.led()]
    await send_to_all(scene, within_s=0.1)
    await asyncio.sleep(1)
    slow_down(scene, flush_s)
    if is_known:
        await send_to_all(scene, within_s=3 * flush_s)
        for engine in scene.engines(1, 2, 3):  # The nodes are then in the middle of a flush.
            engine.write(engine.new_batch())
        for broker in cluster.brokers():
            broker.cluster.request_flush()
            await asyncio.sleep(cluster.random.uniform(0, flush_s / 2))
    await node.crash()

    def new_terms():
        leaders = (cluster.leader(old.group_id) for old in groups)
        return [leader and leader.group.term for leader in leaders]

    await cluster.until(lambda: all(new_terms()), "new leaders", within_s=1 + 8 * flush_s)
    assert new_terms() == [old.term + 1 for old in groups]
    async with scene.traffic():
        await send_to_all(scene, within_s=1 + 6 * flush_s)
        slow_down(scene, flush_s)  # The crash has replaced the engine.
        node.start()
        await until_ready(node, within_s=3 + 12 * flush_s)
        await asyncio.sleep(6)
        assert scene.led_by(3) == []
        slow_down(scene, 0.0)
        await cluster.until(lambda: scene.led_by(3), "balanced leaders", within_s=15)


@pytest.mark.exhaustive
@pytest.mark.parametrize("flush_s", FLUSHES_S)
@pytest.mark.parametrize("seed", range(3))
@with_topic
async def test_leaderships_are_transferred_under_load(scene, *, flush_s, seed):
    slow_down(scene, flush_s)
    async with scene.traffic():
        await asyncio.sleep(3 * flush_s)
        for to_node_id in (2, 3):
            moved = await scene.client.admin.transfer_leader("events", 0, to_node_id=to_node_id)
            assert moved.node_id == to_node_id


@pytest.mark.exhaustive
@pytest.mark.parametrize("flush_s", FLUSHES_S)
@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_a_cluster_is_founded_and_restarted(flush_s, nodes):
    async def scenario(cluster):
        servers = [cluster.client_endpoint(1)]
        for restart in (False, True):
            if restart:
                for node in cluster.nodes.values():
                    await node.crash()
                for node in cluster.nodes.values():
                    node.start()
            for node in cluster.nodes.values():
                await until_ready(node, within_s=5 + 20 * flush_s)
            async with quorumq.connect(
                servers, channels=cluster.clients.channel, rng=cluster.random
            ) as client:
                if not restart:
                    await client.admin.create_topic("events", partitions=PARTITIONS)
                    await client.admin.create_subscription("events", "workers", kind="queue")
                await send_to_all(Scene(cluster, client), within_s=1 + 10 * flush_s)
                async with asyncio.timeout(20 * flush_s):
                    await consume(client, PARTITIONS)

    simulated.run(scenario, nodes=nodes, sync_delay_s=lambda: flush_s)


async def consume(client, count, subscription="workers"):
    async with client.consumer("events", subscription) as consumer:
        records = []
        while len(records) < count:
            records += await consumer.getmany(count)
        for record in records:
            record.ack()
        await asyncio.gather(*(record.settled() for record in records))


@pytest.mark.exhaustive
@with_topic
async def test_one_slow_disk_changes_no_timeout_of_the_other_nodes(scene):
    slow_down(scene, 0.4, 3)
    async with scene.traffic():
        await asyncio.sleep(5)
        (disk,) = scene.disks(1)
        assert disk.allowing_for_writes(1.0) == 1.0
        assert not disk.are_most_slow
        assert not scene.disks(3)[0].is_slow_like_others


async def commit_transaction(client):
    async with client.transaction() as transaction:
        for partition in range(2):
            transaction.send("events", b"x", partition=partition)
    await consume(client, 2)


async def run_schedule(client):
    await client.schedules.create_schedule(b"x", topic="events", period_ms=1_000, repeat=1)
    await consume(client, 2)


async def reject_and_redrive(client):
    await client.admin.create_topic("dead", partitions=1)
    await client.admin.create_subscription(
        "events", "picky", kind="queue", dead_letter_topic="dead"
    )
    await client.send("events", b"x")
    async with client.consumer("events", "picky") as consumer, client.reader("dead") as reader:
        (record,) = await consumer.getmany(1)
        record.dead_letter()
        await anext(aiter(reader))
        await client.admin.redrive("dead")
        assert len(await consumer.getmany(1)) == 1


async def consume_stream(client):
    await client.admin.create_subscription("events", "audit", kind="stream")
    await client.send("events", b"x", partition=1)
    await consume(client, 1, "audit")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "work", [commit_transaction, run_schedule, reject_and_redrive, consume_stream]
)
@pytest.mark.parametrize("nodes", [1, 3])
@with_topic
async def test_work_of_many_writes_ends(scene, *, nodes, work):
    """A disk that never rests makes every write wait for two flushes."""
    await scene.client.admin.create_subscription("events", "workers", kind="queue")
    slow_down(scene, 2.0)

    async def keep_flushing():
        while True:
            for node in scene.cluster.nodes.values():
                node.engine.write(node.engine.new_batch())
                node.broker.cluster.request_flush()
            await asyncio.sleep(0.05)

    async with asyncio.timeout(150), TaskGroup("load") as tasks:
        tasks.start(keep_flushing(), name="flush")
        await work(scene.client)
        tasks.cancel()


@pytest.mark.exhaustive
@with_topic(nodes=4)
async def test_a_leader_whose_disk_hangs_is_replaced_although_it_cannot_withdraw(scene):
    await scene.client.admin.create_topic("jobs", partitions=4)
    topic = scene.cluster.brokers()[0].catalog.topic_by_name("default/jobs")
    rows = map(scene.cluster.brokers()[0].catalog.group, topic.group_ids)
    row = next(row for row in rows if 4 not in row.desired_nodes())
    partition = topic.group_ids.index(row.group_id)
    await scene.client.admin.transfer_leader("jobs", partition, to_node_id=3)
    await scene.client.send("jobs", b"before", partition=partition)
    await scene.cluster.nodes[4].crash()
    await asyncio.sleep(1)
    scene.cluster.nodes[3].engine.hang()
    async with asyncio.timeout(4.5):
        await scene.client.send("jobs", b"during", partition=partition)
    assert not scene.disks(3)[0].hangs
    scene.cluster.nodes[3].engine.recover()
