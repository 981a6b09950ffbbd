"""Checks the salvage of a standby that has a single node."""

import asyncio

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.partition.commands import Append, Promote
from node.store.replica import codec
from node.store.storage import keys
from tests.simulation.damage import instance_keys
from tests.simulation.mirrors.harness import has_final_progress, two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send, values
from tests.simulation.shared.harness import checkpoint, keys_in, salvage

pytestmark = pytest.mark.longer


@two_sites(nodes=1, checkpoint_entries_max=1_000).extend
async def with_mirrored_jobs(source, standby, *, placement):
    """Begins when the standby has four records, of which the first is acknowledged."""
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(1))
    await standby.mirror()
    await standby.caught_up()
    await finish(source, "jobs", 1)
    await send(source, "jobs", range(1, 4))
    await standby.caught_up()
    await standby.cluster.until(lambda: has_final_progress(standby.machine("jobs")), "undo log")
    yield source, standby


def entry_keys(site, kind):
    """Returns the keys of the dedicated topic's entries with this kind of command."""
    (group_id,) = site.catalog.topic_by_name("default/jobs").group_ids
    log = site.cluster.leader(group_id).log
    stored = keys_in(site.cluster.nodes[1], group_id, keys.ENTRY)
    pairs = zip(stored, log.entries(1, log.last_index, 1 << 30), strict=True)
    commands = ((key, entry.data) for key, entry in pairs if entry.kind.name == "COMMAND")
    return [key for key, data in commands if isinstance(codec.decode(data), kind)]


@PLACEMENTS
def test_an_intact_standby_continues(placement):
    async def scenario(source, standby):
        await checkpoint(standby.cluster, keeps_log=True)
        await send(source, "jobs", [4])
        await standby.caught_up()
        assert await salvage(standby.cluster) == []
        await send(source, "jobs", [5])
        await standby.promote()
        assert await standby.drain("jobs") == values(range(1, 6))

    with_mirrored_jobs.run(scenario, placement=placement)


@PLACEMENTS
def test_a_copy_that_has_lost_a_record_is_reported_and_can_be_promoted(placement):
    async def scenario(source, standby):
        if placement == "shared":
            await checkpoint(standby.cluster)
            lost = instance_keys(standby.cluster.nodes[1], "jobs", b"e")[2]
        else:
            lost = entry_keys(standby, Append)[2]
        assert "at the offsets 2 to 2" in " ".join(await salvage(standby.cluster, lost=[lost]))
        await send(source, "jobs", [4])
        await standby.until(lambda one: one.problems)
        await standby.promote(force=True)
        # The acknowledgement of the first job became final only after the lost entry.
        assert await standby.drain("jobs") in (values([1, 3]), values([0, 1, 3]))

    with_mirrored_jobs.run(scenario, placement=placement)


@with_mirrored_jobs(placement="dedicated")
async def test_a_lost_promotion_is_repeated(_source, standby):
    await standby.promote()
    await standby.client.send("jobs", b"4")
    await salvage(standby.cluster, lost=entry_keys(standby, Promote))
    await asyncio.sleep(10)
    await standby.client.send("jobs", b"5")
    assert await standby.drain("jobs") == values(range(1, 6))


@PLACEMENTS
def test_a_copy_outlives_its_mirror_as_an_ordinary_topic(placement):
    async def scenario(_source, standby):
        await checkpoint(standby.cluster, keeps_log=True)
        node, kinds = standby.cluster.nodes[1], (keys.CHECKPOINT_SEGMENT, keys.ENTRY)
        lost = [key for kind in kinds for key in keys_in(node, CONTROLLER_GROUP_ID, kind)]
        await salvage(standby.cluster, lost=lost)
        await asyncio.sleep(10)
        assert not standby.catalog.mirrors
        assert not list(standby.catalog.pages.scan(b"m", b"n"))
        (topic,) = await standby.client.admin.list_topics()
        await standby.client.send(topic.name, b"4")
        assert [value for _, _, value in await standby.read(topic.name)] == values(range(5))
        if placement == "shared":
            assert await standby.drain("jobs") == values(range(1, 5))

    with_mirrored_jobs.run(scenario, placement=placement)


@with_mirrored_jobs(placement="shared")
async def test_a_lost_page_of_the_mirror_hides_no_topic_from_the_promotion(_source, standby):
    await checkpoint(standby.cluster)
    prefix = keys.CHECKPOINT_PAGE + bytes(4) + b"m" + (1).to_bytes(8) + b"s"
    (lost,) = keys_in(standby.cluster.nodes[1], CONTROLLER_GROUP_ID, prefix)
    await salvage(standby.cluster, lost=[lost])
    await standby.promote(force=True)
    assert await standby.drain("jobs") == values(range(1, 4))
