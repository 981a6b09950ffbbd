"""Checks that a former source reports what only it has, keeps that, and becomes the standby."""

import asyncio

import pytest

from quorumq.errors import QuorumqError
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.clocks.harness import restart
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send, values

KEEP_MS = 20_000


def by_subject(notes):
    return {one.subject: one.message for one in notes}


async def obstacles(site, **config):
    plan = (await site.mirror("back", dry_run=True, **config)).plan
    return {f"{one.kind} {one.name}": one.obstacle for one in plan if one.obstacle}


async def replace(site, name):
    await site.alter(name, replace_conflicts=True)
    status = await site.caught_up(name)
    assert not status.problems, status
    return status


def set_aside(site):
    names = [one.name for one in site.catalog.topics()] + list(site.catalog.shared.names("", ""))
    return sorted(name for name in names if name.startswith("set-aside/"))


@pytest.mark.exhaustive
@PLACEMENTS
@two_sites(nodes=1)
async def test_records_that_a_forced_promotion_left_behind_are_reported_and_kept(
    east, west, *, placement
):
    for name in "ahead", "equal":
        await create_queue(east, name, placement)
        await send(east, name, range(3))
    await finish(east, "ahead", 1)
    await west.mirror()
    await west.caught_up()
    west.link.cut()
    await send(east, "ahead", range(3, 6))
    await create_queue(east, "late", placement)
    await send(east, "late", [9])
    await west.promote(force=True)
    await send(west, "ahead", [7])

    taken = "this cluster has another topic of that name; "
    report = {
        "topic default/ahead": taken + "only this cluster has offsets 3 to 5 of partition 0",
        "topic default/equal": taken + "the source has all its records",
        "topic default/late": "the source has no such topic;"
        " only this cluster has offset 0 of partition 0",
    }
    assert await obstacles(east) == report
    await east.mirror("back", keep_deleted_ms=KEEP_MS)
    await east.until(lambda one: by_subject(one.problems) == report, "back")
    await east.alter("back", paused=False)
    assert by_subject((await east.caught_up("back")).problems) == report
    with pytest.raises(QuorumqError, match="has not copied everything"):
        await east.promote("back")
    assert not set_aside(east)
    assert west.catalog.cluster_id not in str(await east.client.mirrors.list_mirrors())

    assert (await replace(east, "back")).set_aside_topics == 1
    assert await east.read("ahead") == await west.read("ahead")
    assert list(east.catalog.mirror_by_name) == ["back"]
    status = await east.until(lambda one: not one.set_aside_topics, "back")
    ahead, late = set_aside(east)
    assert "offsets 3 to 5" in by_subject(status.notices)[f"topic {ahead}"]
    assert await east.drain(ahead) == values(range(1, 6))
    assert await east.read(late) == [(0, 0, b"9")]
    await east.client.admin.delete_topic(ahead)
    await east.promote("back")
    assert list(by_subject((await east.status("back")).notices)) == [f"topic {late}"]
    assert await east.drain("ahead") == values([1, 2, 7])


@two_sites(nodes=1)
async def test_a_transaction_that_only_the_former_source_has_committed_counts_as_its_own(
    east, west
):
    await create_queue(east, "jobs", "dedicated")
    await west.mirror()
    async with east.client.transaction() as transaction:
        transaction.send("jobs", b"0")
        await transaction.flush()
        await west.caught_up()
        assert west.machine("jobs").next_offset == 1
        await west.promote(force=True)
    assert "only this cluster has offset 0" in (await obstacles(east))["topic default/jobs"]


async def definitions(site):
    client = site.client
    return (
        sorted(one.name for one in await client.routing.list_exchanges()),
        sorted(one.name for one in await client.policies.list_policies()),
        sorted(one.name for one in await client.security.list_users()),
        sorted(one.token_id for one in await client.security.list_tokens()),
        sorted(map(str, await client.security.list_acls())),
        sorted(one.name for one in await client.routing.list_queues(namespace="default")),
    )


async def define(site, name):
    client = site.client
    await client.routing.declare_exchange(name, "fanout")
    await client.routing.declare_queue(name, placement="shared")
    await client.routing.bind(name, queue=name)
    await client.policies.set_policy(name, f"^{name}$", length_max=100)
    await client.security.create_user(name)
    await client.security.create_token(name)
    await client.security.grant(name, "describe", topic=name)
    await client.security.grant(name, "describe", topic=name, deny=True)
    await client.routing.publish(name, name.encode())


@pytest.mark.exhaustive
@pytest.mark.parametrize("force", [False, True])
@two_sites(nodes=1)
async def test_definitions_follow_a_failover_a_failback_and_a_second_failover(east, west, *, force):
    for name in "kept", "gone":
        await define(east, name)
    await west.mirror(include_security=True)
    await west.caught_up()
    await west.promote(force=force)
    await define(west, "new")
    await west.client.routing.delete_queue("gone")
    await west.client.routing.delete_exchange("gone")
    await west.client.policies.delete_policy("gone")
    await west.client.security.delete_user("gone")
    await west.client.routing.delete_exchange("kept")
    await west.client.routing.declare_exchange("kept", "direct")
    await west.client.routing.bind("kept", queue="kept")
    expected = await definitions(west)

    planned = await obstacles(east, include_security=True)
    assert {"user gone", "exchange default gone", "policy default/gone"} < set(planned)
    for active, standby, name in (west, east, "back"), (east, west, "again"):
        await standby.mirror(name, include_security=True, keep_deleted_ms=KEEP_MS)
        await replace(standby, name)
        await active.client.routing.publish("kept", name.encode())
        await standby.promote(name)
        with pytest.raises(QuorumqError, match="read-only"):
            await active.client.routing.publish("kept", b"refused")
        await standby.until(lambda one: not one.set_aside_topics, name)
        assert await definitions(standby) == expected
    await west.client.routing.publish("kept", b"last")
    queue = await west.client.routing.get_queue("kept")
    drained = await west.drain(queue.topic, queue.subscription)
    assert drained == [b"kept", b"back", b"again", b"last"]
    (gone,) = set_aside(east)
    assert await east.drain(gone, queue.subscription) == [b"gone"]
    assert not set_aside(west)


@pytest.mark.exhaustive
@two_sites(nodes=1)
async def test_clusters_that_copy_each_other_have_no_leftovers(east, west):
    for site, name in (east, "of-east"), (west, "of-west"):
        await create_queue(site, name, "shared")
        await site.mirror()
        await asyncio.sleep(1)
    for site in east, west:
        status = await replace(site, "dr")
        assert (status.state, status.topics) == (pb.MIRROR_STATE_RUNNING, 1)
        assert not set_aside(site)


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_promotion_does_not_take_back_other_topics_that_were_handed_over(east, west):
    for source, standby, name in (east, west, "westward"), (west, east, "eastward"):
        await create_queue(source, name, "shared")
        await standby.mirror(pattern=name)
        await standby.promote()
    for site, name in (east, "westward"), (west, "eastward"):
        with pytest.raises(QuorumqError, match="read-only"):
            await site.client.send(name, b"refused")
    await east.mirror("back", pattern="^west")
    await replace(east, "back")
    await east.promote("back")
    async with east.client.producer("westward") as producer:
        assert (await producer.send_and_wait(b"accepted")).offset == 0


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_partial_failback_leaves_the_other_topics_with_the_successor(east, west):
    for name in "returns", "stays":
        await create_queue(east, name, "dedicated")
    await west.mirror()
    await west.promote()
    await east.mirror("back", pattern="^returns")
    await east.until(lambda one: one.problems, "back")
    await replace(east, "back")
    await east.promote("back")
    await send(east, "returns", [1])
    await send(west, "stays", [1])
    for site, name in (east, "stays"), (west, "returns"):
        with pytest.raises(QuorumqError, match="READ_ONLY"):
            await site.client.send(name, b"x")


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_topic_from_before_the_clock_was_set_back_is_a_leftover(east, west):
    await west.mirror()
    await west.caught_up()
    west.link.cut()
    await create_queue(east, "late", "dedicated")
    await west.promote(force=True)
    await restart(east.cluster, move_ms=-86_400_000)

    await east.mirror("back")
    await east.until(lambda one: "topic default/late" in by_subject(one.problems), "back")
