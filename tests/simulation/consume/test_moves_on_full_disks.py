"""A move or redrive whose destination has no disk space fails, and holds up nothing."""

import asyncio
from random import Random

import pytest

from node.delivery.dead_letters import redrive_sources
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.errors_pb2 import REASON_DISK_FULL
from tests.conformance.delivery_backends import with_client
from tests.simulation.consume.move_harness import backlog, finished, move_request
from tests.simulation.consume.redrive_harness import SUCCEEDED, leading
from tests.simulation.whole import small_disks
from tests.simulation.whole.environment import WholeCluster

pytestmark = pytest.mark.longer
each_placement = pytest.mark.parametrize("placement", ["shared", "dedicated"])
SOURCE = "orders", "workers"
SENT = [b"%d" % number for number in range(8)]


def with_small_disks(nodes):
    return with_client(kind=WholeCluster, prepare=small_disks.install, nodes=nodes)


async def create(client, placement, sent=SENT, **workers):
    for topic, subscription, config in (*SOURCE, workers), ("slow", "queue", {}):
        await client.admin.create_topic(topic, placement=placement)
        await client.admin.create_subscription(topic, subscription, kind="queue", **config)
    for value in sent:
        await client.send("orders", value)


async def leave_free(cluster, size):
    for disk in cluster.small_disks.values():
        disk.leave_free(size)
    await asyncio.sleep(2)


async def fill(cluster):
    """Leaves no reserve."""
    await leave_free(cluster, small_disks.FREE_BYTES_MIN // 8)


async def pull_all(client):
    pulled = []
    while batch := await client.pull(*SOURCE, 100, wait_ms=1_000):
        pulled += batch
    return pulled


@each_placement
@with_small_disks(nodes=3)
async def test_the_source_is_consumed_cancelled_and_purged(cluster, client, *, placement):
    await create(client, placement)
    await fill(cluster)
    for request in move_request(), move_request(to=SOURCE, at=[1], value=b"new"):
        operation = await finished(client, request)
        assert (operation.error.reason, operation.steps_done) == (REASON_DISK_FULL, 0)

    await client.admin.cancel_records(*SOURCE, [(0, 0), (0, 7)])
    (first,) = await client.pull(*SOURCE, 1, wait_ms=1_000)
    assert first.record.value == SENT[1]
    await client.settle([first.receipt])
    assert await backlog(client, *SOURCE) == SENT[2:7]
    await client.admin.purge(*SOURCE)
    assert await backlog(client, *SOURCE) == await backlog(client, "slow") == []


@each_placement
@with_small_disks(nodes=1)
async def test_a_move_that_fills_the_disk_is_repeated_with_space(cluster, client, *, placement):
    random = Random(0)
    sent = [random.randbytes(60_000) for _ in range(60)]
    await create(client, placement, sent)
    await leave_free(cluster, small_disks.FREE_BYTES_MIN * 11 // 16 + 1_500_000)
    operation = await finished(client, move_request())
    moved = operation.steps_done
    assert operation.error.reason == REASON_DISK_FULL
    assert 0 < moved < len(sent)
    assert await backlog(client, *SOURCE) == sent[moved:]

    await leave_free(cluster, 1 << 40)
    assert (await finished(client, move_request())).state == SUCCEEDED
    assert await backlog(client, "slow") == sent


@pytest.mark.parametrize("topic", ["orders", "slow"])
@with_small_disks(nodes=3)
async def test_a_cancelled_transfer_ends_after_a_leaders_death(cluster, client, *, topic):
    await create(client, "dedicated")
    await fill(cluster)
    catalog = cluster.brokers()[0].catalog
    source, victim = (catalog.topic_by_name(f"default/{n}").group_ids[0] for n in ("orders", topic))
    operation = await client.admin._start_redrive(move_request())
    while not cluster.leader(source).store.machine.redrives.departing:  # noqa: ASYNC110
        await asyncio.sleep(0.001)  # `until` would miss it.
    await leading(cluster, victim).crash()
    await client.admin.cancel_operation(operation.operation_id)
    await asyncio.sleep(10)
    assert [one.record.value for one in await pull_all(client)] == SENT
    assert await backlog(client, "slow") == []


@pytest.mark.parametrize("seed", range(12))
@with_small_disks(nodes=3)
async def test_each_message_moves_once_while_disks_fill_and_nodes_die(
    cluster, client, *, seed, monkeypatch
):
    monkeypatch.setattr(redrive_sources, "_STEP_RECORDS", 2)
    random = Random(seed)
    sent = [b"%d" % number for number in range(40)]
    await create(client, random.choice(["shared", "dedicated"]), sent)
    for _ in range(4):
        moving = asyncio.ensure_future(finished(client, move_request(records_per_s_max=100)))
        await asyncio.sleep(random.uniform(0.1, 0.3))
        for disk in cluster.small_disks.values():
            disk.leave_free(small_disks.FREE_BYTES_MIN // 2)
        await asyncio.sleep(random.uniform(0.0, 0.12))
        node = random.choice(list(cluster.nodes.values()))
        await node.crash()
        await asyncio.sleep(random.uniform(0.0, 3.0))
        await leave_free(cluster, 1 << 40)
        node.start()
        await moving
    assert (await finished(client, move_request())).state == SUCCEEDED
    assert await backlog(client, "slow") == sent
    assert await backlog(client, *SOURCE) == []


@each_placement
@pytest.mark.parametrize("target", ["slow", ""])
@with_small_disks(nodes=1)
async def test_dead_letters_are_purged_after_a_redrive(cluster, client, *, placement, target):
    await create(client, placement, dead_letter_topic=target)
    await client.settle([one.receipt for one in await pull_all(client)], "dead_letter")
    await asyncio.sleep(2)
    await fill(cluster)
    request = admin.RedriveRequest(
        dead_letter_topic=target or "orders", kept_by="" if target else "workers"
    )
    operation = await finished(client, request)
    assert operation.error.reason == REASON_DISK_FULL
    assert operation.error.message.startswith(f"{len(SENT)} dead letters stay")
    request.discard = True
    assert (await finished(client, request)).steps_done == len(SENT)
    assert not await pull_all(client)
