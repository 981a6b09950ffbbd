"""Whatever needs attention has series of its own, however many others there are."""

import asyncio

import pytest

from node.base.counters import NAMED_SERIES_MAX, NodeCounters
from node.delivery.subscriptions import readings
from node.server.observability import replica_metrics, subscription_metrics
from node.server.observability.selection import OTHERS
from node.store.metadata import survey
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import into
from tests.simulation.harness import simulated
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.observability.test_replica_metrics import metrics_of
from tests.simulation.shared.harness import until_parked

SHOWN = 3


@pytest.fixture(autouse=True)
def few_series(monkeypatch):
    monkeypatch.setattr(replica_metrics, "TOPICS_SHOWN_MAX", SHOWN)
    monkeypatch.setattr(subscription_metrics, "SUBSCRIPTIONS_SHOWN_MAX", SHOWN)


async def by_topic(cluster, metric, node_id=1):
    families = await metrics_of(cluster.nodes[node_id].broker)
    (family,) = (one for one in families if one.name == f"quorumq_{metric}")
    return {one.labels["topic"].removeprefix("default/"): one.value for one in family.samples}


async def filled(cluster, name, backlog, **config):
    queue = await declared(cluster, name, **config)
    if backlog:
        await queue.publish(*numbers(backlog))
    return queue


async def crowd(cluster, backlog=0, **config):
    return [await filled(cluster, f"crowd-{n}", backlog, **config) for n in range(SHOWN + 1)]


@with_api(nodes=1)
async def test_empty_queues_do_not_hide_a_backlog(cluster):
    await crowd(cluster)
    await filled(cluster, "stuck", backlog=2)
    backlogs = await by_topic(cluster, "subscription_backlog_records")
    assert backlogs == {"stuck": 2, "crowd-0": 0, "crowd-1": 0, OTHERS: 0}
    assert (await by_topic(cluster, "topic_backlog_records"))["stuck"] == 2


@pytest.mark.longer
@pytest.mark.parametrize("is_delayed", [False, True])
@with_api(nodes=1)
async def test_larger_and_older_healthy_backlogs_do_not_hide_a_stuck_one(cluster, *, is_delayed):
    if is_delayed:
        await crowd(cluster, backlog=5, message_ttl_ms=60_000, **into("stuck"))
    else:
        for queue in await crowd(cluster, backlog=6):
            await queue.get()
    await filled(cluster, "stuck", backlog=1)
    backlogs = await by_topic(cluster, "subscription_backlog_records")
    assert backlogs == {"stuck": 1, "crowd-0": 5, "crowd-1": 5, OTHERS: 10}


@pytest.mark.longer
@with_mqtt(nodes=1)
async def test_an_abandoned_mqtt_session_counts_as_stuck(cluster):
    for queue in await crowd(cluster, backlog=6):
        await queue.get()
    device = await cluster.resume("device")
    await device.subscribe("t", 1)
    await device.disconnect()
    await (await cluster.connect("publisher")).publish("t", b"reading", 1)
    await asyncio.sleep(1)
    assert (await by_topic(cluster, "subscription_backlog_records"))["mqtt-session-device"] == 1
    assert (await by_topic(cluster, "subscription_consumers"))["mqtt-session-device"] == 0


@pytest.mark.longer
@with_api(nodes=1)
async def test_abandoned_queues_hide_neither_a_hung_consumer_nor_a_loss(cluster):
    await crowd(cluster, backlog=5)
    hung = await filled(cluster, "hung", backlog=1)
    await hung.get()
    await filled(cluster, "lossy", backlog=2, message_ttl_ms=100)
    await asyncio.sleep(2)
    assert (await by_topic(cluster, "subscription_leased_records"))["hung"] == 1
    assert await by_topic(cluster, "subscription_removed_records") == {"lossy": 2}


@with_api(nodes=1)
async def test_a_node_with_too_many_subscriptions_omits_only_the_totals(cluster, *, monkeypatch):
    monkeypatch.setattr(subscription_metrics, "SUBSCRIPTION_PARTITIONS_MAX", 0)
    for queue in await crowd(cluster):
        await queue.get()
    hung = await filled(cluster, "hung", backlog=3)
    await hung.get()
    assert await by_topic(cluster, "subscription_backlog_records") == {"hung": 2}
    assert await by_topic(cluster, "subscription_received_records") == {}


@pytest.mark.longer
@with_api(nodes=1)
async def test_an_idle_backlog_is_found_among_too_many_to_survey(cluster, *, monkeypatch):
    monkeypatch.setattr(survey, "SURVEYED_MAX", SHOWN)
    monkeypatch.setattr(readings, "_LATEST_SHOWN_MAX", 0)
    await crowd(cluster)
    await filled(cluster, "stuck", backlog=2)
    await until_parked(cluster)
    await asyncio.sleep(replica_metrics.NAMED_AGE_MS_MIN / 1000)
    assert await by_topic(cluster, "subscription_backlog_records") == {"stuck": 2}


@pytest.mark.longer
@simulated
async def test_healthy_topics_do_not_hide_a_missing_leader_or_replica(cluster):
    for number in range(SHOWN + 1):  # These are on node 1 alone.
        await cluster.create_topic(f"default/crowd-{number}", partitions=1, replication_factor=1)
    await cluster.create_topic("default/single", partitions=3, replication_factor=1)
    await cluster.create_topic("default/triple", partitions=3)
    await asyncio.sleep(2)
    await cluster.nodes[3].crash()
    await asyncio.sleep(10)
    lacking = 0
    for node_id in (1, 2):
        leaderless = await by_topic(cluster, "topic_leaderless_partitions", node_id)
        assert leaderless == {"crowd-0": 0, "crowd-1": 0, "crowd-2": 0, "single": 1, OTHERS: 0}
        counts = await by_topic(cluster, "topic_under_replicated_partitions", node_id)
        lacking += counts.get("triple", 0)
    assert lacking == 3


def test_past_refusals_hide_neither_new_nor_large_ones():
    counters = NodeCounters()
    names = ["large"] * 9 + [f"past-{n}" for n in range(NAMED_SERIES_MAX)] + ["a", "b"] * 3
    for name in names:
        counters.count_unroutable(name, messages=1)
        counters.count_refused_copy(name, "QUEUE_FULL")
    refused = {queue: count for (queue, _), count in counters.refused_copies.items()}
    assert refused == counters.unroutable_by_exchange
    assert refused.items() >= {"large": 9, "a": 3, "b": 3}.items()
    assert len(refused) == NAMED_SERIES_MAX
    assert sum(refused.values()) == len(names)
