"""Checks that a standby reports gaps, and never claims more than it has."""

import asyncio

import pytest

from node.messaging.mirrors.standby import shared_follower
from tests.simulation.mirrors.copies import restart
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, send

pytestmark = pytest.mark.longer


def now_ms(site):
    return site.cluster.clock.wall_ms()


@PLACEMENTS
@two_sites(nodes=1)
async def test_records_that_a_new_topic_has_lost_before_its_first_copy_are_a_gap(
    source, standby, *, placement
):
    await standby.mirror()
    await standby.caught_up()
    standby.link.cut()
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(5))
    await source.client.admin.delete_records("jobs", {0: 3})
    standby.link.heal()
    await standby.until(lambda one: one.topics)
    await standby.caught_up()
    await restart(standby)
    (notice,) = (await standby.caught_up()).notices
    assert "had deleted 3 records" in notice.message
    assert list((await standby.promote()).promotion.notes) == [notice]


@two_sites(nodes=1)
async def test_a_paused_mirror_is_not_complete_beyond_a_topic_that_it_lacks(source, standby):
    await create_queue(source, "old", "dedicated")
    await standby.mirror()
    await asyncio.sleep(15)
    await standby.alter(paused=True)
    await create_queue(source, "new", "dedicated")
    await send(source, "new", range(1))
    sent_at_ms = now_ms(source)
    await asyncio.sleep(35)
    promotion = (await standby.promote(force=True)).promotion
    assert sent_at_ms - 12_000 < promotion.complete_until_ms < sent_at_ms


@PLACEMENTS
@two_sites(nodes=1)
async def test_a_failed_planned_promotion_does_not_forget_how_far_the_mirror_was(
    source, standby, *, placement
):
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(1))
    await standby.mirror()
    await asyncio.sleep(30)
    standby.link.cut()
    cut_at_ms = now_ms(source)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(standby.promote(), 5)
    promotion = (await standby.promote(force=True)).promotion
    assert cut_at_ms - 15_000 < promotion.complete_until_ms <= cut_at_ms


def test_a_check_of_all_instances_ends_after_a_full_page(monkeypatch):
    async def scenario(source, standby):
        await create_queue(source, "jobs", "shared")
        await asyncio.sleep(15)  # Its log is then idle.
        await standby.mirror()
        await asyncio.sleep(3)
        assert not (await standby.status()).is_copying

    monkeypatch.setattr(shared_follower, "PROBED_MAX", 1)
    two_sites.run(scenario, nodes=1)


@PLACEMENTS
@two_sites(nodes=1)
async def test_a_paused_mirror_counts_only_what_it_lacks(source, standby, *, placement):
    await standby.mirror()
    await create_queue(source, "jobs", placement)
    await standby.caught_up()
    for _ in range(5):
        await source.client.send("jobs", b"copied")
    await asyncio.sleep(30)
    await standby.alter(paused=True)
    await restart(standby)
    await asyncio.sleep(15)
    status = await standby.status()
    assert (status.is_copying, status.lag_records) == (False, 0)
    await source.client.send("jobs", b"missing")
    sent_at_ms = now_ms(source)
    await standby.until(lambda one: one.lag_records)
    promotion = (await standby.promote(force=True)).promotion
    assert promotion.missing_records < 5
    assert sent_at_ms - 21_000 < promotion.complete_until_ms < sent_at_ms
