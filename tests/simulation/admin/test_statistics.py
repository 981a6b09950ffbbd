"""Checks GetStatistics against what was done, also while a node is unreachable."""

import asyncio

import pytest

from node.api.admin import leader_sample
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin.monitoring_harness import shop
from tests.simulation.admin_harness import ask


def total(response, counter):
    return sum(node.counters[counter] for node in response.nodes)


@pytest.mark.longer
@shop(partitions=3)
async def test_statistics_add_up_over_nodes_and_put_problems_first(s):
    await s.queue("idle")
    await s.queue("q")
    await s.admin.create_subscription("jobs", "stream", kind="stream", start="earliest")
    for partition in range(3):
        await s.send(b"a", b"b", partition=partition)
    async with s.client.consumer("jobs", "q") as consumer, s.client.consumer("jobs", "stream"):
        records = [await anext(consumer) for _ in range(6)]
        records[0].ack()
        records[1].retry(delay_ms=60_000)
        records[2].dead_letter(reason="one")
        records[3].dead_letter(reason="two")
        await asyncio.sleep(5)
        response = await s.admin.get_statistics()
    assert [total(response, name) for name in ("produce_records", "dead_letters")] == [6, 2]
    assert sum(sum(node.produce_latency.counts) for node in response.nodes) >= 3
    dead, jobs = response.topics
    assert (dead.name, dead.is_dead_letter_topic, dead.record_count) == ("default/dead", True, 2)
    assert (jobs.reported_partitions, jobs.record_count, jobs.appended_records) == (3, 6, 6)
    q, idle, stream = response.subscriptions
    assert (q.backlog_records, q.leased_records, q.failing_records) == (1, 2, 1)
    assert (q.given_up_records, q.consumers, q.dead_letter_topic) == (2, 1, "default/dead")
    assert (idle.backlog_records, idle.consumers, stream.consumers) == (6, 0, 1)
    assert idle.oldest_unsettled_ms >= 5_000

    await s.redrive(reason="two")
    await asyncio.sleep(1)
    cut = await s.admin.get_statistics(max_items=1)
    assert (len(cut.topics), cut.totals.topics, cut.totals.dead_letter_records) == (1, 2, 1)
    only = await s.admin.get_statistics("dead", "absent")
    assert (only.totals.topics, only.totals.subscriptions) == (1, 0)


@pytest.mark.longer
@shop(partitions=3, dead_copies=1)
async def test_an_unreachable_node_is_named_without_waiting_for_it(s):
    loop = asyncio.get_running_loop()
    s.cluster.network.isolate(3, s.cluster.nodes)
    for pause_s in (0, 10):
        await asyncio.sleep(pause_s)
        began = loop.time()
        response = await ask(s.cluster, 1, methods.GET_STATISTICS, pb.GetStatisticsRequest())
        assert loop.time() - began < 1  # The time is virtual.
        assert [node.node_id for node in response.nodes] == [1, 2]
        assert [node.node_id for node in response.unreachable_nodes] == [3]
    dead, jobs = response.topics
    assert (dead.leaderless_partitions, dead.reported_partitions) == (1, 2)
    assert (jobs.leaderless_partitions, jobs.under_replicated_partitions) == (0, 3)


@pytest.mark.longer
@shop(partitions=4)
async def test_polling_wakes_no_partition_and_shares_one_sample(s):
    await s.queue()
    await s.send(b"a")
    replicas = [one for n in range(4) for one in s.cluster.replicas(s.group_id("jobs", n))]
    await s.cluster.until(lambda: all(one.group.is_quiesced for one in replicas), "idle groups")
    ages = []
    for _ in range(8):
        ages.append((await s.admin.get_statistics()).sample_age_ms)
        assert all(one.group.is_quiesced for one in replicas)
        await asyncio.sleep(0.3)
    assert 500 < max(ages) < 1_100


@shop(partitions=3)
async def test_too_many_subscriptions_give_partial_figures(s):
    await s.queue()
    limit, leader_sample.SUBSCRIPTION_PARTITIONS_MAX = leader_sample.SUBSCRIPTION_PARTITIONS_MAX, 0
    try:
        response = await s.admin.get_statistics("jobs")
    finally:
        leader_sample.SUBSCRIPTION_PARTITIONS_MAX = limit
    assert response.subscriptions[0].is_partial
    assert response.topics[0].reported_partitions == 3


@pytest.mark.longer
@shop(partitions=4)
async def test_descriptions_can_be_limited_to_some_partitions(s):
    await s.queue()
    topic = pb.DescribeTopicRequest(name="jobs", partitions=[3, 1, 3])
    queue = pb.DescribeSubscriptionRequest(topic="jobs", name="q", partitions=[3, 1])
    for method, request in (methods.DESCRIBE_TOPIC, topic), (methods.DESCRIBE_SUBSCRIPTION, queue):
        response = await ask(s.cluster, 1, method, request)
        assert [one.partition for one in response.partitions] == [1, 3]
