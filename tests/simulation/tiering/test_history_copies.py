"""Tests backups and mirrors of topics with offloaded records."""

import asyncio

import pytest

from node.v1 import backup_pb2
from tests.simulation.backup.harness import BackupScene, once
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.tiering.history import (
    drain,
    numbers,
    offload,
    read,
    refusal,
    send,
    tiered,
    tiny_blocks,
    value,
    with_history,
)

pytestmark = pytest.mark.longer


async def history(cluster, client):
    """Leaves the records 0 to 59, of which the queue has settled the first five."""
    await client.admin.create_topic("t")
    await client.admin.create_subscription("t", "q", kind="queue", start="earliest")
    await send(client, range(30))
    async with client.transaction() as tx:
        tx.send("t", b"-1")
        await tx.flush()
        await tx.abort()
    await send(client, range(30, 60))
    await client.settle([one.receipt for one in await client.pull("t", "q", 5)])
    await offload(cluster)


@with_history
async def test_a_backup_has_the_offloaded_records_and_needs_no_store_for_its_restore(
    cluster, client
):
    await history(cluster, client)
    scene, cluster.remote.is_down = BackupScene(cluster, client), True
    assert await refusal(scene.create()) == "REMOTE_UNAVAILABLE"
    cluster.remote.heal()
    await scene.create()
    await send(client, range(60, 70))
    await offload(cluster)
    await scene.create()
    async with scene.restored() as other:
        assert numbers(await read(other)) == list(range(70))
        assert numbers(await drain(other)) == list(range(5, 70))


@with_history
async def test_a_capture_keeps_offloaded_records_that_are_deleted_meanwhile(cluster, client):
    async def move_on():
        await send(client, range(60, 70))
        await offload(cluster)
        await client.admin.delete_records("t", {0: 66})

    await history(cluster, client)
    scene = BackupScene(cluster, client)
    await scene.create(once(lambda one: type(one) is backup_pb2.ExportRecordsRequest, move_on))
    first_copy = b"".join(scene.store.data.values())
    assert all(value(number) in first_copy for number in range(60))
    async with scene.restored() as other:  # The new records have caused a second capture.
        assert numbers(await read(other)) == list(range(65, 70))


@pytest.mark.exhaustive
@pytest.mark.parametrize("standby_offloads", [False, True])
def test_a_standby_copies_history_and_keeps_a_boundary_of_its_own(standby_offloads):
    async def scenario(source, standby):
        await history(source.cluster, source.client)
        await standby.mirror()
        await standby.caught_up()
        for first, is_cut in ((60, False), (70, True)):
            if standby_offloads:
                await offload(standby.cluster)
            boundary = standby.machine("t").local_offset
            if is_cut:  # The source's log moves on, so the standby has to copy again.
                standby.link.cut()
            await send(source.client, range(first, 200 if is_cut else 70))
            await offload(source.cluster)
            await asyncio.sleep(5)
            standby.link.heal()
            end = source.machine("t").next_offset
            await standby.until(lambda _, end=end: standby.machine("t").visible_end == end)
            await standby.caught_up()
            assert standby.machine("t").local_offset == boundary
        await standby.promote()
        source.cluster.remote.objects.clear()
        assert numbers(await read(standby.client)) == list(range(200))
        assert numbers(await drain(standby.client)) == list(range(5, 200))

    with tiny_blocks():
        two_sites.run(scenario, nodes=1, kind=tiered(RedisCluster))
