"""Checks what must happen to a queue or stream while it is parked."""

import asyncio

import pytest

from cluster import cluster_time
from node.base.impact_text import described_loss
from node.delivery.idle_subscriptions import SubscriptionUseProbe
from node.messaging.policies import impact, sweeper
from node.store.metadata.shared.rows import SharedTopics
from node.store.replica import instance
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1.policies_pb2 import POLICY_TARGET_TOPICS
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared
from tests.simulation.clocks import harness as clocks
from tests.simulation.clocks.harness import with_clocks
from tests.simulation.entries.harness import leading
from tests.simulation.policies.harness import delete_policy, impact_of, set_policy
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import restart_all, shared_replicas, until_parked
from tests.tiers import tiered


def catalog_of(cluster):
    return cluster.brokers()[0].catalog


def names(cluster):
    return [name.removeprefix("default/") for name in catalog_of(cluster).shared.names()]


def loads_of(cluster):
    """Returns the ids of the instances that a leader loads or unloads from now on."""
    loaded = set()
    for broker in cluster.brokers():
        broker.router.instances.led_watchers.append(loaded.add)
    return loaded


async def add_subscription(cluster, topic, kind, expiry_ms):
    config = {"kind": f"SUBSCRIPTION_KIND_{kind}", "idle_expiry_ms": expiry_ms}
    request = admin.CreateSubscriptionRequest(topic=topic, name=kind, config=config)
    await api_of(cluster).admin.create_subscription(request, ANYONE)


@pytest.mark.exhaustive
def test_subscriptions_expire_through_the_due_index_after_their_last_use(monkeypatch):
    polls, uses = [], SubscriptionUseProbe.uses
    monkeypatch.setattr(SubscriptionUseProbe, "uses", lambda *a: polls.append(1) or uses(*a))

    async def scenario(cluster):
        def subscriptions():
            topic = catalog_of(cluster).topic_by_name("default/s")
            return [row.name for row in catalog_of(cluster).subscriptions_of(topic.number)]

        await cluster.connect().call("XGROUP", "CREATE", "s", "kept", 0, "MKSTREAM")
        for kind in ("QUEUE", "STREAM"):
            await add_subscription(cluster, "s", kind, 100_000)
        await asyncio.sleep(50)
        await until_parked(cluster)
        commit = messaging.CommitRequest(topic="s", subscription="STREAM", positions=[{}])
        await api_of(cluster).commit(commit, ANYONE)
        await restart_all(cluster)
        await asyncio.sleep(35)
        assert subscriptions() == ["QUEUE", "STREAM", "kept"]
        await cluster.until(lambda: len(subscriptions()) == 2, "the first expiry", within_s=30)
        await asyncio.sleep(25)
        assert subscriptions() == ["STREAM", "kept"]
        await cluster.until(lambda: subscriptions() == ["kept"], "the second", within_s=45)
        await until_parked(cluster)
        assert len(polls) < 30

    with_redis.run(scenario, nodes=1)


@with_api(nodes=1)
async def test_a_policy_wakes_only_the_queues_that_it_matches(cluster):
    queues = [await declared(cluster, name) for name in ("a1", "a2", "b")]
    for queue in queues:
        await queue.publish(b"1", b"2")
    await until_parked(cluster)
    loaded = loads_of(cluster)
    await set_policy(cluster, "", name="harmless", retry_delay_ms=5)
    await set_policy(cluster, "^a", length_max=1, priority=1)
    await cluster.until(lambda: loaded and not catalog_of(cluster).sweeps, "the sweep")
    await asyncio.sleep(0.5)
    await until_parked(cluster)
    assert loaded == {queue.group_id for queue in queues[:2]}
    await delete_policy(cluster)
    assert [await queue.values() for queue in queues] == [[b"2"], [b"2"], [b"1", b"2"]]


@with_api(nodes=1)
async def test_deleting_an_empty_policy_applies_the_one_that_it_has_hidden(cluster):
    await set_policy(cluster, name="exemption", priority=1)
    await set_policy(cluster, idle_expiry_ms=1_000)
    await declared(cluster)
    await until_parked(cluster)
    assert names(cluster) == ["q"]
    await delete_policy(cluster, "exemption")
    await cluster.until(lambda: not names(cluster), "expiry", within_s=10)


@with_api(nodes=1)
async def test_a_parked_message_outlives_a_ttl_that_was_raised_or_removed(cluster):
    for name in ("raised", "removed"):
        await set_policy(cluster, name, name=name, message_ttl_ms=10_000)
    queues = [await declared(cluster, name) for name in ("raised", "removed")]
    for queue in queues:
        await queue.publish(b"kept")
        await queue.publish(b"own", ttl_ms=11_000)
    await until_parked(cluster)
    await set_policy(cluster, "raised", name="raised", message_ttl_ms=20_000)
    await delete_policy(cluster, "removed")
    await asyncio.sleep(12)
    assert [await queue.values() for queue in queues] == [[b"kept"], [b"kept"]]


@with_redis(nodes=1)
async def test_the_retention_of_a_policy_trims_a_parked_stream(cluster):
    await cluster.connect().call("XADD", "s", 1, "f", "v")
    await until_parked(cluster)
    await set_policy(cluster, target=POLICY_TARGET_TOPICS, retention_ms=10_000)
    await asyncio.sleep(13)
    assert cluster.brokers()[0].counters.trimmed_records == 1


@pytest.mark.longer
def test_the_next_controller_continues_a_sweep_and_then_begins_the_next(monkeypatch):
    monkeypatch.setattr(sweeper, "TOPICS_PER_STEP", 1)
    monkeypatch.setattr(sweeper, "_PAUSE_S", 0.5)

    async def run(cluster):
        for name in ("a", *(f"q{number}" for number in range(6)), "z"):
            await declared(cluster, name)
        await until_parked(cluster)
        await set_policy(cluster, "^q", idle_expiry_ms=1_000)
        await cluster.until(lambda: catalog_of(cluster).sweeps[0].after, "the first step")
        await set_policy(cluster, "^a", name="second", idle_expiry_ms=1_000)
        assert len(catalog_of(cluster).sweeps) == 2
        await cluster.nodes[cluster.brokers()[0].controller.leader_node].crash()
        await cluster.until(lambda: names(cluster) == ["z"], "expiry", within_s=30)
        assert not catalog_of(cluster).sweeps
        monkeypatch.delattr(SharedTopics, "names")  # Nothing scans them any more.
        await asyncio.sleep(5)

    with_api.run(run)


def test_the_estimate_asks_a_bounded_number_of_shared_queues(monkeypatch):
    monkeypatch.setattr(impact, "SHARED_QUESTIONS_MAX", 2)

    async def run(cluster):
        for number in range(5):
            await (await declared(cluster, f"q{number}")).publish(b"1", b"2")
        await until_parked(cluster)
        found = await impact_of(cluster, length_max=1)
        assert (found.deleted_messages, found.incomplete_resources) == (2, 3)
        assert "leaves out 3" in found.warnings[0]
        assert described_loss(found) == (
            "deletes at least 2 messages (in 'q0', 'q1') and may delete data of 3 unexamined"
            " resources"
        )
        found = await impact_of(cluster, retry_delay_ms=5)
        assert (found.changed_queues, found.may_delete_data) == (5, False)

    with_api.run(run, nodes=1)


def test_a_connected_consumer_keeps_its_stream_loaded_on_a_crowded_node(monkeypatch):
    monkeypatch.setattr(instance, "_COMPLETE_BYTES", 1 << 30)

    async def scenario(cluster):
        client = cluster.connect()
        await client.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
        await client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")
        loaded = loads_of(cluster)
        await asyncio.sleep(7)
        assert not loaded
        client.close()
        await until_parked(cluster)

    with_redis.run(scenario, nodes=1)


@pytest.mark.longer
@with_clocks(ahead_ms=clocks.DAY_MS)
async def test_a_due_time_from_a_clock_that_was_ahead_is_corrected(cluster):
    await declared(cluster, idle_expiry_ms=30_000)
    await asyncio.sleep(2)
    await until_parked(cluster)
    await clocks.restart(cluster, move_ms=-clocks.DAY_MS)
    await cluster.until(lambda: not names(cluster), "expiry", within_s=45)


@pytest.mark.longer
def test_retention_follows_a_forward_jump_once_that_is_confirmed(monkeypatch):
    monkeypatch.setattr(cluster_time, "IGNORE_JUMP_MS", 1_000)

    async def scenario(cluster):
        queue, counters = await declared(cluster), cluster.brokers()[0].counters
        await clocks.set_topic(queue, retention_ms=clocks.HOUR_MS)
        await queue.publish(b"old")
        await until_parked(cluster)
        clocks.move_clocks(cluster, clocks.DAY_MS)
        await asyncio.sleep(clocks.GRACE_S - 5)
        assert not counters.trimmed_records
        await cluster.until(lambda: counters.trimmed_records, "a trim", within_s=60)

    with_clocks.run(scenario)


@pytest.mark.longer
@with_api(nodes=1)
async def test_receipts_delays_and_duplicates_outlast_unloading(cluster):
    queue = await declared(cluster)
    config = {"accept_late_acks": True}  # as for SQS
    request = admin.AlterSubscriptionRequest(topic="q", name="queue", config=config)
    await queue.api.admin.alter_subscription(request, ANYONE)
    await queue.publish(b"job", dedup_id="1")
    late = await queue.get()
    await queue.settle(late, extend={"lease_ms": 1_000})
    await queue.publish(b"later", delay_ms=60_000)
    await until_parked(cluster)
    await queue.publish(b"job", dedup_id="1")
    await until_parked(cluster)
    await queue.settle(late, ack={})
    assert await queue.values() == []
    await until_parked(cluster)
    (local,) = shared_replicas(cluster)
    assert list(local.store.due.scan_from(0, 0))
    assert [one.record.value for one in await queue.get(wait_ms=60_000)] == [b"later"]


@pytest.mark.longer
@pytest.mark.parametrize("skew_ms", tiered([-200, 200]))
def test_log_time_keeps_pace_although_every_command_loads_the_stream(monkeypatch, skew_ms):
    monkeypatch.setattr(instance, "_COMPLETE_BYTES", 1 << 30)

    async def scenario(cluster):
        client, now = cluster.connect(), asyncio.get_running_loop().time
        await client.call("XADD", "s", "*", "f", "v")
        node_id, _ = leading(cluster, "s")
        cluster.nodes[node_id].clock.wall_offset_ms += skew_ms
        await asyncio.sleep(3)
        began, before_ms = now(), leading(cluster, "s")[1].store.stamp().log_time_ms
        for _ in range(10):
            await asyncio.sleep(0.8)
            await client.call("XADD", "s", "*", "f", "v")
        passed_ms = leading(cluster, "s")[1].store.stamp().log_time_ms - before_ms
        assert passed_ms == pytest.approx(1000 * (now() - began), abs=300)

    with_redis.run(scenario)
