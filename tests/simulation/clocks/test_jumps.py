"""Tests that time ends up right after clocks jump, and that a jump deletes nothing at once."""

import asyncio

import pytest

from cluster import features
from node.cli.nodes.cluster import problems_of, warnings_of
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.partition.commands import CorrectTime
from node.store.replica import codec
from node.store.replica.time_corrector import TimeCorrector
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import into
from tests.simulation.clocks.harness import (
    DAY_MS,
    GRACE_S,
    HOUR_MS,
    IGNORED_S,
    assert_delay_works,
    move_clocks,
    reported,
    restart,
    set_topic,
    store_of,
    time_error_ms,
    with_clocks,
)
from tests.simulation.old_state import upgrade

ONE_OR_THREE = pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.longer)])


async def perishable(cluster):
    """Returns two queues whose record a day deletes, by retention and by its TTL."""
    kept, expiring = await declared(cluster, "kept"), await declared(cluster, "expiring")
    await set_topic(kept, retention_ms=HOUR_MS)
    await kept.publish(b"old")
    await expiring.publish(b"old", ttl_ms=HOUR_MS)
    await asyncio.sleep(1)
    return kept, expiring


def pending(*queues):
    machines = [store_of(queue).machine for queue in queues]
    return [one.pending_records(m.next_offset) for m in machines for one in m.queues]


@pytest.mark.longer
@ONE_OR_THREE
@pytest.mark.parametrize("jump_ms", [DAY_MS, -DAY_MS])
def test_a_short_jump_is_reported_and_has_no_effect(nodes, jump_ms, caplog):
    async def scenario(cluster):
        queues, queue = await perishable(cluster), await declared(cluster)
        move_clocks(cluster, jump_ms)
        await assert_delay_works(queue)
        (problem,) = problems_of(await reported(queue))
        way = "forward" if jump_ms > 0 else "back"
        assert problem.startswith(f"the clocks jumped {way} by 1 day, 0:00:00.")
        assert abs(time_error_ms(queue)) < 100
        move_clocks(cluster, -jump_ms)
        await assert_delay_works(queue)
        assert (await reported(queue)).clock_jump_ms == 0
        assert [await one.values() for one in queues] == [[b"old"], [b"old"]]

    with_clocks.run(scenario, nodes=nodes)
    assert "the clocks jumped" in caplog.text


@pytest.mark.longer
@ONE_OR_THREE
@pytest.mark.parametrize("restarts", [False, True])
@with_clocks
async def test_a_jump_that_is_corrected_within_the_grace_period_deletes_nothing(
    cluster, *, nodes, restarts
):
    queues, queue = await perishable(cluster), await declared(cluster)
    if restarts:
        await restart(cluster, move_ms=DAY_MS)
    else:
        move_clocks(cluster, DAY_MS)
        await asyncio.sleep(IGNORED_S + 1)
    await assert_delay_works(queue)
    assert await queues[1].get() == []
    assert time_error_ms(queue) == pytest.approx(DAY_MS, abs=100)
    seen = await reported(queue)
    assert seen.clock_jump_ms >= DAY_MS - 100
    assert "jumped forward by 1 day" in (warnings_of if restarts else problems_of)(seen)[0]
    assert seen.clock_jump_may_be_downtime == restarts
    await queues[1].publish(b"dated", expires_at_ms=cluster.clock.wall_ms() + HOUR_MS)
    await asyncio.sleep(1)
    move_clocks(cluster, -DAY_MS)
    await asyncio.sleep(1.5)
    await assert_delay_works(queue)
    assert abs(time_error_ms(queue)) < 100
    assert (await reported(queue)).clock_jump_ms == 0
    assert [await one.values() for one in queues] == [[b"old"], [b"old", b"dated"]]


@pytest.mark.longer
@pytest.mark.parametrize("is_downtime", [False, True])
@with_clocks
async def test_a_jump_that_lasts_takes_effect_after_the_grace_period_despite_restarts(
    cluster, *, is_downtime
):
    queues, dead = await perishable(cluster), await declared(cluster, "dead")
    delays = await declared(cluster, "delays", message_ttl_ms=500, **into("dead"))
    await delays.publish(b"old", delay_ms=HOUR_MS)
    if is_downtime:
        await restart(cluster, move_ms=DAY_MS)
    else:
        move_clocks(cluster, DAY_MS)
        await asyncio.sleep(IGNORED_S + 1)
    await delays.publish(b"new")
    await asyncio.sleep(2)
    assert await dead.values() == [b"new"]
    assert await queues[1].get() == []
    await asyncio.sleep(GRACE_S / 2)
    await restart(cluster)
    await asyncio.sleep(2)
    assert pending(*queues) == [1, 1]
    await cluster.until(lambda: pending(*queues) == [0, 0], "deletion", within_s=GRACE_S - 8)
    assert (await reported(dead)).clock_jump_ms == 0
    assert await dead.get(wait_ms=2_000)


@pytest.mark.longer
@pytest.mark.parametrize("jump_ms", [DAY_MS, -DAY_MS])
@with_clocks(nodes=3)
async def test_one_node_that_restarts_with_a_wrong_clock_is_outvoted(cluster, *, jump_ms):
    kept, expiring = await perishable(cluster)
    node = kept.avoid_leader()
    await node.crash()
    node.clock.wall_offset_ms += jump_ms
    node.start()
    await asyncio.sleep(IGNORED_S + 2)
    for broker in cluster.brokers():
        assert abs(broker.cluster.time.confirmed_ms() - cluster.clock.wall_ms()) < 100
    assert (await reported(kept)).clock_jump_ms == 0
    assert pending(kept, expiring) == [1, 1]


@pytest.mark.longer
@ONE_OR_THREE
@with_clocks(ahead_ms=DAY_MS, old_version=features.TIME_CORRECTION - 1)
async def test_times_that_an_older_version_stored_in_the_future_are_corrected(
    cluster, *, nodes, monkeypatch
):
    monkeypatch.setattr(TimeCorrector, "_correct", lambda *_: False)
    queue, dead = await declared(cluster), await declared(cluster, "dead")
    delays = await declared(cluster, "delays", message_ttl_ms=12_000, **into("dead"))
    await queue.publish(b"retried")
    await queue.settle(await queue.get(), retry={"delay_ms": 12_000})
    await queue.publish(b"delayed", delay_ms=12_000)
    await delays.publish(b"expired")
    await restart(cluster, move_ms=-DAY_MS)
    assert time_error_ms(queue) > DAY_MS - 10_000
    monkeypatch.undo()
    await upgrade(cluster)
    await asyncio.sleep(1)
    await cluster.until(lambda: time_error_ms(queue) < 100, "correction", within_s=5)
    await assert_delay_works(queue)
    assert (await queue.values(), await dead.values()) == ([], [])
    await asyncio.sleep(12)
    assert sorted(await queue.values()) == [b"delayed", b"retried"]
    assert await dead.values() == [b"expired"]
    created = await declared(cluster, "later")
    catalog = cluster.brokers()[0].catalog
    age_ms = cluster.clock.wall_ms() - catalog.topic_by_name("default/later").created_at_ms
    assert 0 <= age_ms < 1_000
    assert await created.exists()


@pytest.mark.longer
@with_clocks(ahead_ms=DAY_MS)
async def test_lookups_and_retention_use_the_corrected_times_also_after_a_restart(cluster):
    queue = await declared(cluster)
    for value in numbers(60):  # These fill a checkpoint.
        await queue.publish(value)
    await restart(cluster, move_ms=-DAY_MS)
    await asyncio.sleep(5)
    between_ms = cluster.clock.wall_ms()
    for value in numbers(60):
        await queue.publish(value)
    await restart(cluster)
    assert store_of(queue).offset_appended_at(between_ms) == 60
    assert store_of(queue).search_created(between_ms, from_offset=0).row.base_offset == 60
    await set_topic(queue, retention_ms=10_000)
    await cluster.until(lambda: store_of(queue).machine.first_offset, "a trim", within_s=6)
    assert store_of(queue).machine.first_offset == 60


@pytest.mark.exhaustive
@ONE_OR_THREE
@with_clocks
async def test_a_start_with_clocks_that_are_behind_does_not_age_the_stored_records(
    cluster, *, nodes
):
    kept, expiring = await perishable(cluster)
    stored_ms = store_of(kept).find(0).append_time_ms
    await restart(cluster, move_ms=-365 * DAY_MS)
    await assert_delay_works(await declared(cluster))
    await kept.publish(b"new")
    assert store_of(kept).find(0).append_time_ms < stored_ms - DAY_MS
    move_clocks(cluster, 365 * DAY_MS)
    await asyncio.sleep(IGNORED_S + GRACE_S + 3)
    for local in cluster.replicas(kept.group_id):
        assert local.store.find(0).append_time_ms == stored_ms
    assert (await kept.values(), await expiring.values()) == ([b"old", b"new"], [b"old"])


@with_clocks(ahead_ms=DAY_MS)
async def test_a_consumer_continues_through_a_correction(cluster):
    queue = await declared(cluster)
    async with queue.consumer() as values:
        await queue.publish(b"held")
        move_clocks(cluster, -DAY_MS)
        await asyncio.sleep(IGNORED_S + 1.5)
        assert abs(time_error_ms(queue)) < 100
        await queue.publish(b"delayed", delay_ms=1_000)
        await asyncio.sleep(2)
    assert values == [b"held", b"delayed"]


@with_clocks(ahead_ms=DAY_MS)
async def test_an_idle_partition_has_a_leader_soon_after_a_correction(cluster):
    """The correction detaches the consumer with NOT_LEADER, although the leader stays."""
    queue = await declared(cluster)
    await set_topic(queue, placement="PLACEMENT_DEDICATED")
    await cluster.until(lambda: cluster.brokers()[0].replicas.get(queue.group_id), "a move")
    await queue.publish(b"first")
    assert await queue.values() == [b"first"]
    router = cluster.brokers()[0].router
    async with queue.consumer():
        move_clocks(cluster, -DAY_MS)
        await cluster.until(lambda: abs(time_error_ms(queue)) < 100, "a correction")
        await cluster.until(lambda: router.leadership(queue.group_id), "leader", within_s=0.2)


@with_clocks
async def test_a_settlement_that_is_applied_with_a_correction_is_answered(cluster, *, monkeypatch):
    queue = await declared(cluster)
    await queue.publish(b"job")
    delivered = await queue.get(wait_ms=1_000)
    submit = Dispatcher._submit

    def submit_and_correct(dispatcher, command, *rest):
        submit(dispatcher, command, *rest)
        if command.updates[0].returned:
            correction = codec.encode(CorrectTime(command.stamp))
            dispatcher.local.group.propose(correction, expected_term=dispatcher.term)

    monkeypatch.setattr(Dispatcher, "_submit", submit_and_correct)
    await queue.settle(delivered, retry={})
    assert store_of(queue).clock.corrections == 1, "the settlement was repeated"
