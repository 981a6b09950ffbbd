"""Descriptions, statistics, metrics and traces name the transactions that records wait for."""

import asyncio

import pytest

from node.cli.nodes import recovery
from node.server.observability.replica_metrics import replica_metrics
from node.store.replica.open_transactions import LISTED_MAX
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, with_api
from tests.simulation.coordinator.harness import ABORT, COMMIT, Client, ack, records, step


async def gauges(cluster):
    (broker,) = cluster.brokers()
    families = await replica_metrics(broker.cluster, broker.catalog, broker.replicas.all())
    return {one.name.removeprefix("quorumq_"): one.value for f in families for one in f.samples}


async def traced(admin, offset):
    """Returns the record's trace, and the state and the transactions in each subscription."""
    (trace,) = (await admin.trace("a", 0, offset)).traces
    return trace, {
        one.name: (one.deliveries[0].state, named(one.deliveries[0].waits))
        for one in trace.subscriptions
    }


def named(waits):
    return [(one.reason, one.transaction_id) for one in waits if one.transaction_id]


@with_api(nodes=1)
async def test_all_views_name_the_transaction_that_holds_a_partition_back(cluster):
    steps = Client(cluster)
    await steps.topics("a", queue="q", stream="s", partitions=1)
    async with await ClusterBackend(cluster).connect() as client:
        admin = client.admin
        await client.send("a", b"stable")
        first = (await steps.send(step(records("a", b"1"), session="1"))).transaction_id
        await client.send("a", b"behind")
        await asyncio.sleep(5)
        second = (await steps.send(step(records("a", b"2"), session="2"))).transaction_id

        (partition,) = (await admin.describe_topic("a")).partitions
        assert (partition.stable_offset, partition.open_transaction_count) == (1, 2)
        listed = [(one.transaction_id, one.withheld_records) for one in partition.open_transactions]
        assert listed == [(first, 3), (second, 1)]
        (progress,) = (await admin.describe_subscription("a", "q")).partitions
        assert (progress.backlog_records, progress.blocking_transaction.first_offset) == (1, 1)
        (topic,) = (await steps.api.admin.get_statistics(pb.GetStatisticsRequest(), ANYONE)).topics
        assert (topic.withheld_records, topic.blocking_transaction.transaction_id) == (3, first)
        found = await gauges(cluster)
        assert (found["open_transactions"], found["topic_withheld_records"]) == (2, 3)
        for name in "transaction_oldest_open_seconds", "topic_oldest_transaction_seconds":
            assert 5 <= found[name] < 7

        inside, behind = pb.WAIT_REASON_IN_TRANSACTION, (pb.WAIT_REASON_BEHIND_TRANSACTION, first)
        for offset, waits in enumerate(
            [[], [(inside, first)], [behind], [(inside, second), behind]]
        ):
            trace, states = await traced(admin, offset)
            assert named(trace.waits) == waits
            assert states == dict.fromkeys("qs", (pb.TRACE_STATE_WAITING, waits))

        await steps.run(session="1", step=1, end=ABORT)
        await steps.run(session="2", step=1, end=COMMIT)
        trace, states = await traced(admin, 1)
        assert trace.presence == pb.RECORD_PRESENCE_ABORTED
        assert states == dict.fromkeys("qs", (pb.TRACE_STATE_ABORTED, []))
        await asyncio.sleep(1)
        found = await gauges(cluster)
        assert (found["open_transactions"], found.get("topic_withheld_records")) == (0, None)


@with_api(nodes=1)
async def test_a_trace_names_the_transaction_of_a_prepared_input(cluster):
    steps = Client(cluster)
    await steps.topics("a", queue="q", stream="s", partitions=1)
    async with await ClusterBackend(cluster).connect() as client:
        await client.send("a", b"job")
        receipt = (await steps.pull("a", "q"))[b"job"]
        position = {"topic": "a", "subscription": "s", "positions": [{"position": 1}]}
        name = (await steps.send(step(acks=[ack(receipt)], positions=[position]))).transaction_id
        waits = [(pb.WAIT_REASON_PREPARED, name)]
        _, states = await traced(client.admin, 0)
        assert states == {
            "q": (pb.TRACE_STATE_PREPARED, waits),
            "s": (pb.TRACE_STATE_WAITING, waits),
        }


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_long_list_includes_the_transaction_at_the_stable_offset(cluster):
    steps = Client(cluster)
    await steps.topics("a", stream="s", partitions=1)
    position = {"topic": "a", "subscription": "s", "positions": [{"position": 0}]}
    for number in range(LISTED_MAX):
        await steps.run(positions=[position], session=str(number))
    name = (await steps.send(step(records("a", b"1")))).transaction_id
    described = await steps.api.admin.describe_topic(pb.DescribeTopicRequest(name="a"), ANYONE)
    (partition,) = described.partitions
    assert partition.open_transaction_count == len(partition.open_transactions) + 1
    assert partition.open_transactions[-1].transaction_id == name


@pytest.mark.longer
@with_api
async def test_a_transaction_whose_outcome_a_forced_recovery_lost_is_aborted(cluster):
    steps = Client(cluster)
    await steps.topics("a", partitions=1)
    await steps.run(records("a", b"lost"), timeout_ms=3_600_000)
    await asyncio.sleep(1)
    await cluster.nodes[3].crash()
    await steps.run(step=1, end=COMMIT)
    for node_id in 1, 2:
        await cluster.nodes[node_id].crash()
    cluster.nodes[3].start()
    await asyncio.sleep(10)
    async with await ClusterBackend(cluster).connect() as client:
        admin = client.admin
        plan = await recovery.plan_recovery(client, await admin.get_cluster(), [1, 2])
        await recovery.carry_out(client, plan)
        await asyncio.sleep(2)
        (partition,) = (await admin.describe_topic("a")).partitions
        assert (partition.open_transaction_count, partition.stable_offset) == (0, 1)
        assert not (await admin.list_transactions()).transactions
        assert (await admin.trace("a", 0, 0)).traces[0].presence == pb.RECORD_PRESENCE_ABORTED
