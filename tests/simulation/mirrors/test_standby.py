"""Checks that a standby has the records and the state of its source, and can take over."""

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import (
    PLACEMENTS,
    create_queue,
    finish,
    refusal,
    send,
    stalled,
    values,
)


@pytest.mark.exhaustive
@PLACEMENTS
@two_sites(nodes=(3, 1))
async def test_a_planned_promotion_keeps_offsets_settlements_and_dedup_ids(
    source, standby, *, placement
):
    await create_queue(source, "early", placement)
    await send(source, "early", range(5))
    await finish(source, "early", 2)
    await standby.mirror()
    await standby.caught_up()
    await create_queue(source, "late", placement)
    await send(source, "late", range(3))
    await send(source, "early", range(5, 8))
    await finish(source, "early", 1)
    await standby.caught_up()
    assert await standby.read("early") == await source.read("early")
    assert await refusal(standby.client.send("early", b"x")) == "READ_ONLY"
    assert await refusal(standby.client.admin.delete_topic("late")) == "READ_ONLY"

    await send(source, "late", range(3, 5))
    await standby.promote()
    assert await refusal(source.client.send("late", b"x")) == "READ_ONLY"
    await send(standby, "early", range(7, 9))
    assert await standby.drain("early") == values(range(3, 9))
    assert await standby.drain("late") == values(range(5))


@pytest.mark.exhaustive
@PLACEMENTS
@two_sites(nodes=(1, 3))
async def test_a_standby_that_has_missed_the_log_copies_what_it_lacks(
    source, standby, *, placement
):
    await create_queue(source, "jobs", placement)
    await standby.mirror()
    await send(source, "jobs", range(3))
    copied_at_ms = (await standby.caught_up(), standby.machine("jobs").mirror.copied_at_ms)[1]
    standby.link.cut()
    await send(source, "jobs", range(3, 160))
    await finish(source, "jobs", 100)
    status = await standby.until(lambda one: one.problems and one.lag_ms > 0)
    assert "node-" in status.problems[0].message
    standby.link.heal()
    await standby.caught_up()
    assert standby.machine("jobs").mirror.copied_at_ms > copied_at_ms
    await finish(source, "jobs", 10)
    await standby.caught_up()
    for node in standby.cluster.nodes.values():
        await node.crash()
        node.start()
    standby.link.cut()
    await standby.cluster.until(
        lambda: all(one.router.is_catalog_current for one in standby.cluster.brokers()), "nodes"
    )
    assert (await standby.promote(force=True)).promotion.is_forced
    assert await standby.drain("jobs") == values(range(100, 160))  # The latest ten are repeated.


@pytest.mark.exhaustive
@PLACEMENTS
@pytest.mark.parametrize("seed", [1, 2, 3])
@two_sites
async def test_a_forced_promotion_tears_no_transaction_and_loses_no_dead_letter(
    source, standby, *, placement, seed
):
    for name in "left", "right", "dead":
        await create_queue(source, name, placement)
    await create_queue(source, "jobs", placement, dead_letter_topic="dead")
    await send(source, "jobs", range(20))
    await standby.mirror()
    await standby.caught_up()

    async def work():
        for number in range(20):
            async with source.client.transaction() as transaction:
                transaction.send("left", b"%d" % number)
                transaction.send("right", b"%d" % number)
            await finish(source, "jobs", 1, "dead_letter")

    # The standby receives nothing more for one participant and for the dead letters.
    working = asyncio.ensure_future(work())
    await standby.cluster.until(lambda: standby.machine("left").stable_offset > 3, "commits")
    await asyncio.sleep(source.cluster.random.uniform(0, 0.05))
    with stalled(standby, "right"), stalled(standby, "dead"):
        await working
        standby.link.cut()
        await asyncio.sleep(1)
    await standby.promote(force=True)
    left = await standby.drain("left")
    assert left == await standby.drain("right")
    assert 3 < len(left) < 20
    assert {*await standby.drain("jobs"), *await standby.drain("dead")} == {*values(range(20))}


@pytest.mark.longer
@two_sites(nodes=1)
async def test_redis_streams_keep_their_ids_and_pending_lists(source, standby):
    old, new = source.cluster.connect(), standby.cluster.connect()
    await standby.mirror()
    for key in "a", "b", "c":
        await old.call("XADD", key, "5-1", "f", "v")
        await old.call("XADD", key, "*", "f", "w")
        await old.call("XGROUP", "CREATE", key, "g", "0")
        await old.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 1, "STREAMS", key, ">")
    entries = await old.call("XRANGE", "b", "-", "+")
    await standby.promote()
    assert await new.call("XRANGE", "b", "-", "+") == entries
    assert await new.call("XPENDING", "b", "g") == [1, b"5-1", b"5-1", [[b"c", b"1"]]]
    read = await new.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "b", ">")
    assert read == [[b"b", entries[1:]]]


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_deleted_topic_is_set_aside_and_its_successor_is_copied(source, standby):
    await create_queue(source, "jobs", "shared")
    await send(source, "jobs", range(2))
    await standby.mirror(keep_deleted_ms=20_000)
    await standby.caught_up()
    number = standby.catalog.topic_by_name("default/jobs").number
    await source.client.admin.delete_topic("jobs")
    await create_queue(source, "jobs", "dedicated")
    async with source.client.producer("jobs") as producer:
        await producer.send_and_wait(b"7")
    status = await standby.caught_up()
    assert (status.topics, status.set_aside_topics, len(status.notices)) == (1, 1, 1)
    assert await standby.read("jobs") == [(0, 0, b"7")]
    assert len(await standby.read(f"set-aside/default.jobs.{number}")) == 2
    await standby.until(lambda one: not one.set_aside_topics)

    request = pb.DeleteMirrorRequest(name=NAME)
    assert await refusal(standby.call(methods.DELETE_MIRROR, request)) == "OPERATION_CONFLICT"
    request.delete_topics = True
    await standby.call(methods.DELETE_MIRROR, request)
    await standby.cluster.until(
        lambda: not (standby.catalog.mirrors or source.catalog.mirrors), "no mirrors"
    )
    assert not standby.catalog.topics()


@pytest.mark.longer
@two_sites(nodes=1)
async def test_the_only_copy_of_a_deleted_topic_is_not_deleted_with_its_mirror_unasked(
    source, standby
):
    await create_queue(source, "jobs", "shared")
    await send(source, "jobs", range(2))
    await standby.mirror()
    await standby.caught_up()
    await source.client.admin.delete_topic("jobs")
    assert (await standby.promote()).set_aside_topics == 1
    request = pb.DeleteMirrorRequest(name=NAME)
    assert await refusal(standby.call(methods.DELETE_MIRROR, request)) == "OPERATION_CONFLICT"
    request.delete_topics = True
    await standby.call(methods.DELETE_MIRROR, request)
    await standby.cluster.until(lambda: not standby.catalog.mirrors, "no mirrors")


@pytest.mark.exhaustive
@two_sites
async def test_a_moved_and_grown_topic_is_followed_and_fails_back(source, standby):
    await create_queue(source, "jobs", "shared")
    await send(source, "jobs", range(2))
    await standby.mirror()
    await standby.caught_up()
    await source.client.admin.alter_topic("jobs", partitions=2)
    await source.client.send("jobs", b"2", partition=1)
    await standby.promote()
    await standby.client.send("jobs", b"3", partition=1)

    await source.mirror("back")
    await source.until(lambda one: one.problems, "back")
    await source.alter("back", replace_conflicts=True)
    await source.until(lambda one: one.topics, "back")
    await source.promote("back")
    async with source.client.producer("jobs") as producer:
        await producer.send_and_wait(b"4", partition=0)
    assert sorted(await source.drain("jobs")) == values(range(5))


@two_sites(nodes=1)
async def test_an_added_partition_does_not_finish_the_move_of_a_copy(source, standby):
    await create_queue(source, "jobs", "shared")
    await send(source, "jobs", range(2))
    await standby.mirror()
    await standby.caught_up()
    await standby.alter(paused=True)  # The move and the growth then arrive together.
    await source.client.admin.alter_topic("jobs", partitions=2)
    await source.client.send("jobs", b"2", partition=1)
    await standby.alter(paused=False)
    await standby.caught_up()
    assert await standby.read("jobs") == [(0, 0, b"0"), (0, 1, b"1"), (1, 0, b"2")]


@pytest.mark.longer
@two_sites(nodes=(1, 3))
async def test_a_copy_has_a_replication_factor_of_its_own(source, standby):
    await create_queue(source, "jobs", "dedicated")
    await standby.mirror(replication_factor=1)
    await standby.caught_up()
    await standby.client.admin.alter_topic("jobs", replication_factor=3)
    assert standby.catalog.topic_by_name("default/jobs").replication_factor == 3
    assert (
        await refusal(standby.client.admin.alter_topic("jobs", retention_ms=60_000)) == "READ_ONLY"
    )


@PLACEMENTS
@two_sites(nodes=(1, 1))
async def test_a_copy_stays_complete_when_the_clock_is_set_back(source, standby, *, placement):
    node = standby.cluster.nodes[1]

    async def restart_with_clock_moved(by_ms):
        await node.stop()
        node.clock.wall_offset_ms += by_ms
        node.start()

    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(160))
    await restart_with_clock_moved(86_400_000)
    await standby.mirror()
    await standby.caught_up()
    await restart_with_clock_moved(-86_400_000)
    await standby.caught_up()
    report = (await standby.promote(force=True)).promotion
    assert 0 < report.complete_until_ms <= node.clock.wall_ms()
    assert len(await standby.drain("jobs")) == 160
