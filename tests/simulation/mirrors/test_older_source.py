"""Checks the mirror of a source whose machine version has no mirrors yet."""

import asyncio

import pytest

from cluster import features
from quorumq.errors import QuorumqError
from tests.simulation.harness import Simulation
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.test_recoveries import lose_majority
from tests.simulation.mirrors.test_standby import create_queue, finish, send, values
from tests.simulation.redis.harness import RedisCluster


@Simulation
def with_older_source(random, *, source_version, nodes=1):
    versions = iter([source_version, features.MACHINE_VERSION])

    def new_cluster(random, **options):
        cluster, version = RedisCluster(random, **options), next(versions)
        for node in cluster.nodes.values():
            node.machine_version_max = version
        return cluster

    return two_sites.start(random, nodes=nodes, kind=new_cluster)


async def copied(site):
    """Waits until the copy is as new as the source is now, and consistent."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    return await site.until(
        lambda one: not one.is_copying and one.lag_ms < 1000 * (loop.time() - began)
    )


@pytest.mark.longer
@with_older_source(source_version=16)
async def test_it_is_copied_from_captures_and_promoted_without_a_hand_over(source, standby):
    for name in "jobs", "deleted", "unselected":
        await create_queue(source, name, "dedicated")
    await send(source, "jobs", range(4))
    plan = (await standby.mirror(dry_run=True, pattern="^[jdl]")).plan
    assert {one.name for one in plan} == {"default/jobs", "default/deleted", "queue"}
    await standby.mirror(pattern="^[jdl]")
    assert "older release" in (await copied(standby)).notices[0].message
    await source.client.admin.delete_topic("deleted")
    await send(source, "jobs", [4])
    status = await copied(standby)
    assert (status.topics, status.set_aside_topics) == (1, 1)
    assert await standby.read("jobs") == await source.read("jobs")
    copied_at_ms = standby.machine("jobs").mirror.copied_at_ms
    await copied(standby)
    assert standby.machine("jobs").mirror.copied_at_ms == copied_at_ms

    await finish(source, "jobs", 2)
    await create_queue(source, "late", "dedicated")
    await send(source, "late", [1])
    await standby.promote()
    await send(standby, "jobs", range(4, 6))
    assert await standby.drain("jobs") == values(range(2, 6))
    assert await standby.drain("late") == values([1])


@pytest.mark.exhaustive
@with_older_source(source_version=16)
async def test_its_log_is_followed_once_it_is_upgraded(source, standby):
    await create_queue(source, "jobs", "dedicated")
    await send(source, "jobs", range(2))
    await standby.mirror()
    await copied(standby)
    await (node := source.cluster.nodes[1]).crash()
    node.machine_version_max = features.MACHINE_VERSION
    node.start()
    await send(source, "jobs", range(2, 4))
    await standby.until(lambda one: not (one.notices or one.lag_ms or one.problems))
    await finish(source, "jobs", 1)
    assert not (await standby.promote()).set_aside_topics
    with pytest.raises(QuorumqError, match="read-only"):
        await source.client.send("jobs", b"refused")
    assert await standby.drain("jobs") == values(range(1, 4))


@pytest.mark.exhaustive
@with_older_source(source_version=16, nodes=(3, 1))
async def test_a_forced_recovery_of_a_partition_stops_its_copy(source, standby):
    await create_queue(source, "jobs", "dedicated")
    await standby.mirror(source="quorumq://node-1:9400,node-2:9400")

    async def meanwhile():
        await send(source, "jobs", range(2))
        await copied(standby)

    await lose_majority(source, meanwhile)
    await send(source, "jobs", range(5, 9))
    await standby.until(lambda one: "forced recovery" in str(one.problems))
    await standby.alter(NAME, replace_conflicts=True)
    await standby.promote()
    assert await standby.drain("jobs") == values(range(5, 9))


@pytest.mark.exhaustive
@with_older_source(source_version=14)
async def test_a_much_older_source_is_refused_and_so_is_an_older_standby(source, standby):
    with pytest.raises(QuorumqError, match="machine version 14; upgrade it"):
        await standby.mirror()
    with pytest.raises(QuorumqError, match="machine version 19"):
        await source.mirror()
