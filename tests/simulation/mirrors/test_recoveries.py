"""Checks that a mirror never skips a forced recovery silently, on either side."""

import asyncio

import pytest

from node.cli.nodes import recovery
from node.store.metadata.topics.model import SHARED_TOPIC
from quorumq.errors import QuorumqError
from tests.simulation.mirrors.harness import NAME, Site, two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send, values
from tests.simulation.mirrors.test_failback import by_subject, obstacles, replace, set_aside
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.shared.harness import salvage

pytestmark = pytest.mark.exhaustive


async def lose_majority(site, meanwhile):
    """Node 1 misses what happens `meanwhile`, and then continues alone."""
    nodes = site.cluster.nodes
    await asyncio.sleep(1)
    await nodes[1].crash()
    await meanwhile()
    for node_id in 2, 3:
        await nodes[node_id].crash()
    nodes[1].start()
    await asyncio.sleep(5)
    cluster = await site.client.admin.get_cluster()
    await recovery.carry_out(
        site.client, await recovery.plan_recovery(site.client, cluster, [2, 3])
    )


async def lose_node_of(site, topic):
    """Removes the only replica of a topic."""
    group = site.catalog.host_group(site.catalog.topic_by_name(f"default/{topic}").group_ids[0])
    (node_id,) = group.desired_nodes()
    await site.cluster.nodes[node_id].crash()
    await asyncio.sleep(5)
    await site.client.admin.remove_node(node_id, force=True)
    await asyncio.sleep(5)


async def keep_one_replica(site, name):
    await site.client.admin.alter_topic(name, replication_factor=1)

    def is_done():
        groups = map(site.catalog.group, site.catalog.dedicated_topic(name).group_ids)
        return all(len(group.replicas) == 1 and group.is_settled() for group in groups)

    await site.cluster.until(is_done, "one replica", within_s=300)
    await asyncio.sleep(5)


@PLACEMENTS
@two_sites(nodes=(3, 1))
async def test_a_recovery_at_the_source_stops_the_mirror_until_its_copies_are_replaced(
    source, standby, *, placement
):
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(2))
    await standby.mirror()
    await standby.caught_up()

    async def meanwhile():
        await send(source, "jobs", range(2, 4))
        await create_queue(source, "forgotten", "dedicated")
        await send(source, "forgotten", [1])
        await standby.until(lambda one: one.topics == 2)
        await standby.caught_up()

    await lose_majority(source, meanwhile)
    await send(source, "jobs", range(10, 20))
    part = "default/jobs partition 0" if placement == "dedicated" else "shared group 0"

    def has_stopped(status):
        problems = by_subject(status.problems)
        return all("forced recovery" in problems.get(one, "") for one in ("", part))

    await standby.until(has_stopped)
    with pytest.raises(QuorumqError, match="forced recovery"):
        await standby.promote()
    assert [one[2] for one in await standby.read("jobs")] == values(range(4))
    assert not set_aside(standby)

    await replace(standby, NAME)
    assert [len(await standby.read(name)) for name in set_aside(standby)] == [1, 4]
    await standby.promote()
    assert await standby.drain("jobs") == values([0, 1, *range(10, 20)])


@two_sites(nodes=(3, 1))
async def test_a_former_source_that_was_recovered_keeps_the_offsets_that_it_may_have_reused(
    east, west
):
    await create_queue(east, "jobs", "shared")
    await west.mirror()

    async def meanwhile():
        await send(east, "jobs", range(4))
        await west.caught_up()
        await west.promote(force=True)

    await lose_majority(east, meanwhile)
    await send(east, "jobs", range(10, 12))
    assert "may lack offsets 0 to 1" in (await obstacles(east))["topic default/jobs"]
    await east.mirror("back")
    assert not (await replace(east, "back")).set_aside_topics
    assert await east.drain(*set_aside(east)) == values(range(10, 12))


@two_sites(nodes=(3, 1))
async def test_a_replaced_shared_group_of_the_source_is_followed_after_a_replacement(
    source, standby
):
    await create_queue(source, "jobs", "shared")
    await send(source, "jobs", range(2))
    await keep_one_replica(source, SHARED_TOPIC)
    await standby.mirror()
    await standby.caught_up()
    await lose_node_of(source, "jobs")
    await source.client.admin.delete_topic(SHARED_TOPIC)
    for name in "abcd":
        await create_queue(source, name, "shared")
        await send(source, name, [5])
    await standby.until(lambda one: "--replace" in str(one.problems))
    await replace(standby, NAME)
    await standby.promote()
    for name in "abcd":
        assert await standby.read(name) == [(0, 0, b"5")]


@two_sites(nodes=1)
async def test_another_cluster_at_the_address_of_the_source_is_copied_only_after_a_replacement(
    source, standby
):
    restored = Site(RedisCluster(source.cluster.random, nodes=1))
    try:
        await restored.start(standby)
        for site, numbers in (source, range(3)), (restored, range(5, 7)):
            for placement in "shared", "dedicated":
                await create_queue(site, placement, placement)
                await send(site, placement, numbers)
        await source.client.routing.declare_exchange("newer")
        await standby.mirror()
        await standby.caught_up()
        standby.link.cut()
        standby.link.server = restored.cluster.clients.server
        await standby.until(lambda one: "not the source" in str(one.problems))
        with pytest.raises(QuorumqError, match="restored from its backup"):
            await standby.promote()
        assert (await replace(standby, NAME)).set_aside_topics == 2
        assert not standby.catalog.exchange("default", "newer")
        await standby.promote()
        for name in "shared", "dedicated":
            assert await standby.drain(name) == values(range(5, 7))
    finally:
        await restored.close()


@PLACEMENTS
@two_sites(nodes=(1, 3))
async def test_a_recovered_standby_copies_again_what_it_has_lost(source, standby, *, placement):
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(2))
    await standby.mirror()
    await standby.caught_up()

    async def meanwhile():
        await send(source, "jobs", range(2, 6))
        await finish(source, "jobs", 3)
        await create_queue(source, "late", placement)
        await send(source, "late", [1])
        for rate in 1 << 30, 0:
            await standby.alter(bytes_per_s=rate)
        await standby.caught_up()

    await lose_majority(standby, meanwhile)
    if placement == "shared":  # One node could not hold another shared group otherwise.
        await standby.client.admin.alter_topic(SHARED_TOPIC, replication_factor=1)
    await standby.until(lambda one: "recovery of this cluster" in str(one.problems))
    assert not (await replace(standby, NAME)).set_aside_topics
    await standby.promote()
    assert await standby.drain("jobs") == values(range(3, 6))
    assert await standby.drain("late") == values([1])


@PLACEMENTS
@two_sites(nodes=(1, 3))
async def test_a_copy_whose_replicas_are_lost_can_be_deleted_and_is_copied_again(
    source, standby, *, placement
):
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(2))
    await standby.mirror(replication_factor=1)
    await standby.caught_up()
    if (name := SHARED_TOPIC if placement == "shared" else "jobs") == SHARED_TOPIC:
        await keep_one_replica(standby, name)
    await lose_node_of(standby, "jobs")
    await standby.client.admin.delete_topic(name)
    with pytest.raises(QuorumqError, match="resume the mirror to copy it again"):
        await standby.promote()
    await standby.alter(paused=False)
    await standby.caught_up()
    await standby.promote()
    assert await standby.drain("jobs") == values(range(2))


@PLACEMENTS
@two_sites(nodes=1)
async def test_a_salvaged_copy_that_lacks_a_record_is_copied_again(source, standby, *, placement):
    await create_queue(source, "jobs", placement)
    await standby.mirror()
    await standby.caught_up()
    for value in b"first", b"the damaged record", b"last":
        await source.client.send("jobs", value)
    await standby.caught_up()
    rows = standby.cluster.nodes[1].engine.scan(b"", b"\xff" * 9)
    await salvage(standby.cluster, lost=[key for key, data in rows if b"damaged" in data])
    await source.client.send("jobs", b"later")
    await standby.until(lambda one: "salvaged" in str(one.problems))
    await replace(standby, NAME)
    assert await standby.read("jobs") == await source.read("jobs")
