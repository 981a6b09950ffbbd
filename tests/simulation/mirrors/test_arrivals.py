"""Checks what a promotion or a drain says and does about limits that would delete its data."""

import asyncio
from functools import partial

import pytest

from quorumq import RecordOptions, methods
from quorumq.errors import QuorumqError
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.drains import start_drain, with_backlog
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, send, values


def losses(impact):
    return {
        one.topic.removeprefix("default/"): (one.deleted_messages, *one.settings)
        for one in impact.resources
    }


async def promote_anyway(site, **how):
    await site.client.mirrors.promote_mirror(NAME, allow_data_loss=True, **how)
    return await site.until(lambda one: one.state == pb.MIRROR_STATE_PROMOTED)


@pytest.mark.longer
@PLACEMENTS
@two_sites(nodes=1)
async def test_a_forced_promotion_under_the_standbys_own_policy_needs_a_confirmation(
    source, standby, *, placement
):
    mirrors = standby.client.mirrors
    await standby.client.policies.set_policy("own", "jobs", length_max=2)
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(5))
    await standby.mirror()
    await standby.caught_up()
    assert losses(await mirrors.estimate_promotion(NAME)) == {"jobs": (3, "length_max")}
    with pytest.raises(QuorumqError, match="promotion would delete 3 messages"):
        await mirrors.promote_mirror(NAME, force=True)
    await promote_anyway(standby, force=True)
    await asyncio.sleep(5)
    assert await standby.drain("jobs") == values([3, 4])


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_promotion_counts_no_protected_queue_and_no_letter_that_stays(source, standby):
    client = source.client
    await client.routing.declare_queue("guarded")
    await client.routing.declare_queue("unrouted", dead_letter_exchange="missing")
    await client.routing.declare_queue("jobs")
    for name in "guarded", "unrouted", "jobs":
        await send(source, name, range(3))
    await client.admin.alter_topic("guarded", protected=True)
    await client.policies.set_policy("idle", "^guarded$", idle_expiry_ms=1_000)
    pulled = await client.pull("unrouted", "queue", 3)
    await client.settle([one.receipt for one in pulled], "dead_letter")
    await standby.client.policies.set_policy("own", "^jobs$", length_max=2)
    await standby.mirror()
    await standby.caught_up()
    impact = await standby.client.mirrors.estimate_promotion(NAME)
    assert losses(impact) == {"jobs": (1, "length_max")}
    assert (impact.expiring_queues, impact.dead_lettered_messages) == (0, 0)
    await promote_anyway(standby, force=True)
    await asyncio.sleep(30)
    assert await standby.drain("guarded") == values(range(3))


@pytest.mark.longer
@pytest.mark.parametrize(
    ("policy", "deleted"),
    [
        ({"dead_letter_exchange": "", "dead_letter_routing_key": "failed"}, 3),
        ({"idle_expiry_ms": 10_000}, 5),
    ],
)
@two_sites(nodes=1)
async def test_a_promotion_counts_the_kept_dead_letters(source, standby, *, policy, deleted):
    mirrors = standby.client.mirrors
    await standby.client.policies.set_policy("own", "^jobs$", **policy)
    await source.client.routing.declare_queue("failed", length_max=2)
    await source.client.routing.declare_queue("jobs")
    await send(source, "jobs", range(5))
    async with source.client.consumer("jobs", "queue") as consumer:
        for _ in range(5):
            (await anext(consumer)).dead_letter()
    await asyncio.sleep(10)
    await standby.mirror()
    await standby.caught_up()
    assert (await mirrors.estimate_promotion(NAME)).deleted_messages == deleted
    with pytest.raises(QuorumqError, match=f"promotion would delete {deleted} messages"):
        await mirrors.promote_mirror(NAME, force=True)


@pytest.mark.longer
@two_sites(nodes=1)
async def test_what_the_source_would_have_deleted_is_estimated_but_stops_no_failover(
    source, standby
):
    client, redis = source.client, source.cluster.connect()
    await client.policies.set_policy("theirs", "aged", message_ttl_ms=20_000)
    await client.admin.create_topic("log", retention_ms=20_000)
    for name in "aged", "timed":
        await create_queue(source, name, "shared")
    for name in "aged", "timed", "log":
        await send(source, name, range(2))
    await client.send("timed", b"brief", options=RecordOptions(ttl_ms=20_000))
    await redis.call("XADD", "stream", "*", "a", "b")
    await redis.call("EXPIRE", "stream", "20")
    await standby.mirror()
    await standby.caught_up()
    assert not (await standby.client.mirrors.estimate_promotion(NAME)).may_delete_data
    standby.link.cut()
    await asyncio.sleep(30)
    assert losses(await standby.client.mirrors.estimate_promotion(NAME)) == {
        "aged": (2, "message_ttl_ms"),
        "log": (2, "retention_ms"),
        "stream": (1, "deadline"),
        "timed": (1, "deadline"),
    }
    await standby.promote(force=True)
    assert await standby.drain("timed") == values(range(2))


async def lengths(site):
    await asyncio.sleep(40)
    names = [one.name for one in await site.client.routing.list_queues(names=["jobs", "other"])]
    return {name: (await site.client.routing.get_queue(name)).ready_messages for name in names}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("layout", "is_deleted"),
    [
        ({"placement": "shared"}, False),
        ({"placement": "shared"}, True),
        ({}, False),
        ({"partitions": 2}, False),
    ],
)
@with_backlog
async def test_a_queue_expires_only_after_its_drain_has_ended(_source, site, *, layout, is_deleted):
    await site.client.policies.set_policy("idle", "", idle_expiry_ms=6_000)
    for name in "jobs", "other":
        await site.client.routing.declare_queue(name, **layout)
    await start_drain(site)
    assert await lengths(site) == {"jobs": 3}
    await site.alter(paused=True)
    assert await lengths(site) == {"jobs": 3}
    with pytest.raises(QuorumqError, match="3 messages and would let 1 unused queue expire"):
        await site.promote()
    await asyncio.sleep(90)  # A shared queue is parked meanwhile.
    await (site.client.mirrors.delete_mirror(NAME) if is_deleted else promote_anyway(site))
    await asyncio.sleep(3)
    assert site.catalog.topic_by_name("default/jobs")
    assert await lengths(site) == {}


@pytest.mark.longer
@with_backlog
async def test_messages_that_arrive_during_a_promotion_need_the_confirmation_too(_source, site):
    await site.client.policies.set_policy("idle", "", idle_expiry_ms=6_000)
    await start_drain(site)
    await site.client.mirrors.promote_mirror(NAME)
    status = await site.until(lambda one: one.state == pb.MIRROR_STATE_RUNNING)
    assert "deletes 3 messages" in str(status.notices)
    assert "deletes 3 messages" in str((await promote_anyway(site)).promotion.notes)


@pytest.mark.longer
@with_backlog
async def test_a_promotion_that_has_begun_takes_a_confirmation(_source, site):
    await site.client.policies.set_policy("idle", "", idle_expiry_ms=6_000)
    await start_drain(site)
    await site.client.mirrors.promote_mirror(NAME)
    assert "deletes 3 messages" in str((await promote_anyway(site)).promotion.notes)


def test_waiting_dead_letters_that_the_standbys_policy_would_drop_need_a_confirmation(monkeypatch):
    # The source fails before it has moved them.
    monkeypatch.setattr("node.delivery.dead_letters.mover.DeadLetterMover.move", lambda *_: None)

    async def scenario(source, standby):
        routing = source.client.routing
        await routing.declare_queue("dead")
        await routing.bind("amq.fanout", queue="dead")
        await routing.declare_queue("jobs", message_ttl_ms=1)
        await source.client.policies.set_policy("theirs", "jobs", dead_letter_exchange="amq.fanout")
        await standby.client.policies.set_policy("own", "jobs", priority=1, retry_delay_ms=5)
        await send(source, "jobs", range(3))
        await asyncio.sleep(2)
        await standby.mirror()
        await standby.caught_up()
        with pytest.raises(QuorumqError, match="promotion would delete 3 messages"):
            await standby.client.mirrors.promote_mirror(NAME, force=True)

    two_sites.run(scenario, nodes=1)


@pytest.mark.longer
@with_backlog
async def test_a_drain_into_a_ttl_needs_a_confirmation_whenever_that_appears(source, site):
    policies = site.client.policies
    await site.client.routing.declare_queue("jobs")
    await policies.set_policy("brief", "", message_ttl_ms=1_000)
    assert (await start_drain(site, dry_run=True)).impact.may_delete_data
    with pytest.raises(QuorumqError, match=r"allow_data_loss is needed.*'jobs'"):
        await start_drain(site)
    await policies.delete_policy("brief")
    await start_drain(site)
    assert await site.drain("jobs") == values(range(3))

    await policies.set_policy("brief", "", message_ttl_ms=1_000)
    await send(source, "jobs", [3])
    await site.until(lambda one: "message_ttl_ms here would delete" in str(one.problems))

    async def preview(**change):
        request = pb.PreviewMirrorAlterationRequest(alteration={"name": NAME, **change})
        return (await site.call(methods.PREVIEW_MIRROR_ALTERATION, request)).impact

    impact = await preview(allow_data_loss=True)
    assert (impact.may_delete_data, impact.resources[0].settings) == (True, ["message_ttl_ms"])
    assert not (await preview(bytes_per_s=1_000)).may_delete_data
    await asyncio.sleep(10)
    config = (await site.client.mirrors.get_mirror(NAME)).config
    assert (config.allow_data_loss, config.bytes_per_s) == (False, 0), "a preview changes nothing"
    await site.client.mirrors.alter_mirror(NAME, allow_data_loss=True)
    assert await site.drain("jobs") == values([3])


@pytest.mark.longer
@pytest.mark.parametrize("force", [False, True])
@two_sites(nodes=1)
async def test_the_consent_to_a_promotion_covers_only_what_was_shown(source, standby, *, force):
    mirrors = standby.client.mirrors
    await standby.client.policies.set_policy("own", "jobs", length_max=2)
    await create_queue(source, "jobs", "shared")
    await send(source, "jobs", range(5))
    await standby.mirror()
    await standby.caught_up()
    shown = await mirrors.estimate_promotion(NAME)
    await send(source, "jobs", range(5, 9))
    await standby.caught_up()
    with pytest.raises(QuorumqError, match="out of date: this promotion would delete 7 messages"):
        await mirrors.promote_mirror(NAME, force=force, consent=shown.consent)
    shown = await mirrors.estimate_promotion(NAME)
    await mirrors.promote_mirror(NAME, force=force, consent=shown.consent)
    await standby.until(lambda one: one.state == pb.MIRROR_STATE_PROMOTED)
    await asyncio.sleep(5)
    assert await standby.drain("jobs") == values([7, 8])


@pytest.mark.longer
@two_sites(nodes=1)
async def test_records_that_age_after_the_question_stop_no_failover(source, standby):
    await source.client.admin.create_topic("log", retention_ms=20_000)
    await send(source, "log", range(2))
    await standby.mirror()
    await standby.caught_up()
    shown = await standby.client.mirrors.estimate_promotion(NAME)
    standby.link.cut()
    await asyncio.sleep(30)
    await standby.client.mirrors.promote_mirror(NAME, force=True, consent=shown.consent)
    await standby.until(lambda one: one.state == pb.MIRROR_STATE_PROMOTED)


@pytest.mark.exhaustive
@with_backlog
async def test_a_drain_ends_only_with_the_loss_that_was_shown(source, site):
    mirrors = site.client.mirrors
    await site.client.policies.set_policy("idle", "", idle_expiry_ms=6_000)
    await start_drain(site)
    assert await lengths(site) == {"jobs": 3}
    await site.alter(paused=True)
    await send(source, "jobs", [3, 4])
    shown = await mirrors.estimate_promotion(NAME)
    assert shown.deleted_messages == 3
    await mirrors.promote_mirror(NAME, consent=shown.consent)
    status = await site.until(lambda one: one.state == pb.MIRROR_STATE_RUNNING)
    assert "deletes 5 messages" in str(status.notices)
    await mirrors.promote_mirror(NAME, consent=(await mirrors.estimate_promotion(NAME)).consent)
    status = await site.until(lambda one: one.state == pb.MIRROR_STATE_PROMOTED)
    assert not status.promotion.consent


@pytest.mark.longer
@with_backlog
async def test_a_drain_is_refused_once_it_would_lose_more(source, site):
    await site.client.policies.set_policy("brief", "", message_ttl_ms=1_000)
    shown = (await start_drain(site, dry_run=True)).impact
    await source.client.routing.declare_queue("more")
    other = {"drain": True, "options": {"queues": "jobs,more"}, "allow_data_loss": True}
    create = partial(site.client.mirrors.create_mirror, NAME, "openwire://source:61616", **other)
    with pytest.raises(QuorumqError, match="out of date"):
        await create(consent=shown.consent)
    await create(consent=(await create(dry_run=True)).impact.consent)
