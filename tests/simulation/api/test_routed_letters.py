"""Tests that dead letters cross an exchange in batches and exactly once."""

import asyncio

import pytest

from cluster import features
from node.delivery.dead_letters.routes import RoutePlan
from node.messaging.queues.replicated.declarations import QueueSpec
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, receive, stored, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import (
    AT_MOST_ONCE,
    REJECT,
    bind,
    create,
    grow,
    hold,
    into,
    keyed,
    reject,
)
from tests.simulation.old_state import upgrade


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_fanout_stores_one_entry_in_each_queue(cluster):
    teams = [await declared(cluster, f"team-{n}") for n in range(4)]
    await bind(cluster, "amq.fanout", *(team.name for team in teams))
    delay = await declared(cluster, "delay", message_ttl_ms=500, dead_letter_exchange="amq.fanout")
    before = [cluster.leader(team.group_id).group.last_index for team in teams]
    await delay.publish(*numbers(500))
    await asyncio.sleep(2)
    for team, index in zip(teams, before, strict=True):
        leader = cluster.leader(team.group_id)
        assert leader.group.last_index - index <= 3
        assert leader.store.machine.dedup.count == 0
        assert await team.values() == numbers(500)


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_letter_follows_a_binding_that_changes_while_it_waits(cluster):
    stuck, other = await declared(cluster, "stuck"), await declared(cluster, "other")
    await bind(cluster, "amq.direct", "stuck", key="a")
    await bind(cluster, "amq.direct", "other", key="b")
    source = await declared(cluster, dead_letter_exchange="amq.direct")
    await source.publish(*(Record(subject=key, value=key.encode()) for key in "abab"))
    hold(stuck)
    await reject(source, 4)
    await asyncio.sleep(2)
    await bind(cluster, "amq.direct", "other", key="a")
    await asyncio.sleep(5)
    hold(stuck, 0)
    await asyncio.sleep(11)
    assert await other.values() == [b"b", b"b", b"a", b"a"]
    assert await stuck.values() == [b"a", b"a"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_partitions_that_are_added_between_two_attempts_get_no_repeat(cluster):
    await create(cluster, "wide", partitions=2)
    stuck = await declared(cluster, "stuck")
    await bind(cluster, "amq.fanout", "wide", "stuck")
    source = await declared(cluster, dead_letter_exchange="amq.fanout")
    hold(stuck)
    for first in (0, 20):
        await source.publish(*keyed(40)[first : first + 20])
        await reject(source, 20)
        await asyncio.sleep(1)
        await grow(cluster, "wide", 4)
    hold(stuck, 0)
    await asyncio.sleep(11)
    records = await stored(api_of(cluster), "wide")
    assert sorted(record.value for record in records.values()) == sorted(numbers(40))
    assert {partition for partition, _ in records} == {0, 1, 2, 3}


@pytest.mark.exhaustive
def test_letters_in_transit_during_an_upgrade_arrive_once(monkeypatch):
    # Earlier releases published every letter.
    monkeypatch.setattr(RoutePlan, "_is_published", lambda plan, _topic: plan.uses_publisher)

    async def scenario(cluster):
        early, late = await declared(cluster, "early"), await declared(cluster, "late")
        await bind(cluster, "amq.fanout", "early", "late")
        source = await declared(cluster, dead_letter_exchange="amq.fanout")

        async def set_window(count):
            request = admin.AlterTopicRequest(name="late", config={"dedup_window_count": count})
            await api_of(cluster).admin.alter_topic(request, ANYONE)

        await set_window(0)  # It refuses dedup ids, so the letters stay in transit.
        await asyncio.sleep(6)
        await source.publish(*numbers(10))
        await reject(source, 5)
        await asyncio.sleep(2)
        assert cluster.leader(early.group_id).store.machine.dedup.count == 5
        assert cluster.leader(late.group_id).store.machine.next_offset == 0
        monkeypatch.undo()
        await upgrade(cluster)
        await asyncio.sleep(25)
        await reject(source, 5)
        await asyncio.sleep(2)
        request = admin.SummarizeDeadLettersRequest(dead_letter_topic="late")
        summary = await api_of(cluster).admin.summarize_dead_letters(request, ANYONE)
        assert [group.record_count for group in summary.groups] == [10]
        assert await early.values() == await late.values() == numbers(10)

    with_api.run(scenario, old_version=features.ROUTED_LETTERS - 1)


@with_api(nodes=1)
async def test_a_full_queue_takes_the_letters_that_fit(cluster):
    small = await declared(cluster, "small", length_bytes_max=4, **REJECT)
    source = await declared(cluster, **into("small"), **AT_MOST_ONCE)
    await source.publish(b"a", b"too large", b"bb", b"cc", b"d", b"e")
    await reject(source, 6)
    await asyncio.sleep(1)
    assert await small.values() == [b"a", b"bb", b"d"]
    assert sum(broker.counters.lost_dead_letters for broker in cluster.brokers()) == 3
    assert sum(broker.counters.routed_dead_letters for broker in cluster.brokers()) == 6


@pytest.mark.parametrize("config", [{"compaction": True}, {"dedup_window_count": 0}])
@with_api(nodes=1)
async def test_the_settings_of_a_destination_refuse_no_letter(cluster, *, config):
    await create(cluster, "dead", partitions=1, **config)
    source = await declared(cluster, **into("dead"))
    await source.publish(b"no key", *keyed(1), *keyed(1))
    await reject(source, 3)
    await asyncio.sleep(1)
    records = await stored(api_of(cluster), "dead")
    assert [record.value for record in records.values()] == [b"no key", b"0", b"0"]


@with_api(nodes=1)
async def test_a_letter_does_not_circulate_between_queues_that_share_a_topic(cluster):
    source, api = await declared(cluster, message_ttl_ms=100, **into("twin")), api_of(cluster)
    await api.queues.declare("twin", QueueSpec(topic="q", subscription="twin"), ANYONE)
    await source.publish(b"job")
    await asyncio.sleep(3)
    assert cluster.leader(source.group_id).store.machine.next_offset == 2
    twin, received = await api.queues.find("twin", ANYONE), []
    while delivered := await receive(api, twin):
        received += [one.record.subject for one in delivered]
    assert received == ["", "twin"]


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_letters_from_memory_wait_for_their_destination(cluster):
    dead, overflow = await declared(cluster, "dead"), "QUEUE_OVERFLOW_REJECT_PUBLISH_DLX"
    source = await declared(cluster, length_max=0, overflow=overflow, **into("dead"))
    hold(dead)
    assert await source.publish(*numbers(3)) == ["QUOTA"] * 3
    await asyncio.sleep(150)
    hold(dead, 0)
    await asyncio.sleep(11)
    assert await dead.values() == numbers(3)
