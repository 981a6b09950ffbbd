"""Checks that a promotion neither leaves its source read-only in vain nor repeats a dead letter."""

import asyncio

import pytest

from cluster.api import RaftRefused
from node.delivery.dead_letters import storing
from node.partition.commands import AwaitPlaces
from node.store.replica import codec
from quorumq.errors import QuorumqError
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import (
    create_queue,
    finish,
    refuse_all,
    send,
    stalled,
    values,
)


def refuse_ends_of_transfers(data):
    if isinstance(codec.decode(data), AwaitPlaces):
        raise RaftRefused("the partition is slow")


async def mirror_jobs(source, standby, placement="dedicated"):
    await create_queue(source, "dead", placement)
    await create_queue(source, "jobs", "dedicated", dead_letter_topic="dead")
    await send(source, "jobs", range(3))
    await standby.mirror()
    await standby.caught_up()


async def lose_source(standby):
    await asyncio.sleep(2)
    standby.link.cut()
    await asyncio.sleep(3)


@two_sites(nodes=1)
async def test_a_stopped_part_refuses_a_planned_promotion_until_it_continues(source, standby):
    await mirror_jobs(source, standby)
    with stalled(standby, "jobs"):
        await send(source, "jobs", [3])
        await standby.until(lambda one: one.problems)
        with pytest.raises(QuorumqError, match="jobs partition 0: the partition is slow"):
            await standby.client.mirrors.promote_mirror(NAME)
        await send(source, "jobs", [4])
    await standby.promote()
    assert await standby.drain("jobs") == values(range(5))


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_behind", [True, False])
@two_sites(nodes=1)
async def test_a_promotion_whose_problem_shows_later_is_cancelled(source, standby, *, is_behind):
    await mirror_jobs(source, standby)
    await standby.alter(paused=True)
    if is_behind:
        await send(source, "jobs", [3])
    (outgoing,) = source.catalog.mirror_by_name
    states = set()
    with stalled(standby, "jobs"):
        status = await standby.client.mirrors.promote_mirror(NAME)
        while status.state == pb.MIRROR_STATE_DRAINING:
            states.add((await source.status(outgoing)).state)
            await asyncio.sleep(1)
            status = await standby.status()
    assert (pb.MIRROR_STATE_HANDED_OVER in states) != is_behind
    assert "could not finish (default/jobs partition 0" in status.notices[-1].message
    await source.until(lambda one: one.state == pb.MIRROR_STATE_OUTGOING, outgoing)
    await send(source, "jobs", [4])


@pytest.mark.longer
@pytest.mark.parametrize(
    "placement", ["dedicated", pytest.param("shared", marks=pytest.mark.longer)]
)
@pytest.mark.parametrize(("gate", "dead"), [(refuse_all, 0), (refuse_ends_of_transfers, 1)])
@two_sites(nodes=1)
async def test_a_dead_letter_is_in_one_place_although_its_sender_was_behind(
    source, standby, *, placement, gate, dead
):
    await mirror_jobs(source, standby, placement)
    with stalled(standby, "jobs", gate):
        await finish(source, "jobs", 1, "dead_letter")
        await lose_source(standby)
    await standby.promote(force=True)
    assert await standby.drain("dead") == values(range(dead))
    await finish(standby, "jobs", 3 - dead, "dead_letter")
    assert await standby.drain("dead") == values(range(dead, 3))


@pytest.mark.longer
@pytest.mark.parametrize(("gate", "back"), [(refuse_all, 0), (refuse_ends_of_transfers, 3)])
@two_sites(nodes=1)
async def test_a_redriven_record_is_in_one_place_although_its_sender_was_behind(
    source, standby, *, gate, back
):
    await mirror_jobs(source, standby)
    await finish(source, "jobs", 3, "dead_letter")
    await standby.caught_up()
    with stalled(standby, "dead", gate):
        await source.client.admin.redrive("dead")
        await lose_source(standby)
    await standby.promote(force=True)
    assert await standby.drain("jobs") == values(range(back))
    await standby.client.admin.redrive("dead")
    assert await standby.drain("jobs") == values(range(back, 3))


@pytest.mark.longer
def test_no_new_letter_passes_for_one_that_an_older_source_has_stored(monkeypatch):
    monkeypatch.setattr(storing, "depend_on_sender", lambda *_: asyncio.sleep(0))

    async def scenario(source, standby):
        await mirror_jobs(source, standby)
        with stalled(standby, "jobs"):
            await finish(source, "jobs", 1, "dead_letter")
            await lose_source(standby)
        await standby.promote(force=True)
        await finish(standby, "jobs", 1)
        await finish(standby, "jobs", 1, "dead_letter")
        assert await standby.drain("dead") == values(range(2))

    two_sites.run(scenario, nodes=1)
