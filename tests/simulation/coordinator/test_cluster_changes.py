"""Checks transactions while topics and the cluster change."""

import asyncio

import pytest

from node.base.rpc.call import Deadline
from node.cli.nodes import recovery
from node.store.metadata.topics.model import TRANSACTIONS_TOPIC
from quorumq.v1 import admin_pb2 as admin
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, stored, with_api
from tests.simulation.api.secured import refused
from tests.simulation.coordinator.harness import (
    COMMIT,
    COMMITTED,
    Client,
    aborted,
    at_rest,
    coordinator_of,
    internal_topic,
    leading_node,
    records,
)
from tests.simulation.harness import simulated
from tests.simulation.replication.test_claims import grow


@pytest.mark.longer
@with_api
async def test_two_nodes_create_the_coordinators_at_once(cluster):
    client = Client(cluster)
    await client.topics("a", "b")
    batches = records("a", b"1"), records("b", b"1")
    assert not (await client.listing()).transactions
    assert internal_topic(cluster) is None
    both = [Client(cluster, n).run(*batches, session=str(n), end=COMMIT) for n in (1, 2)]
    assert await asyncio.gather(*both) == [COMMITTED] * 2
    assert await Client(cluster, 3).values("b") == [b"1"] * 2


@with_api(nodes=1)
async def test_keys_keep_their_order_when_partitions_are_added_during_a_transaction(cluster):
    client, keys = Client(cluster), [b"%d" % n for n in range(8)]
    await client.topics("a")
    grow = admin.AlterTopicRequest(name="a", config={"partitions": 3})
    await client.run(session="first", end=COMMIT)
    growing = asyncio.ensure_future(client.api.admin.alter_topic(grow, ANYONE))
    steps = 0
    while not growing.done() or steps < 3:
        batches = [records("a", *keys, keyed=True) for _ in range(2)]
        for at, batch in enumerate(batches):
            for record in batch.batch.records.records:
                record.value = b"%03d" % (2 * steps + at)
        await client.run(*batches, step=steps)
        steps += 1
    await client.run(step=steps, end=COMMIT)
    found = await stored(client.api, "a")
    assert {partition for partition, _ in found} == {0, 1, 2}
    for key in keys:
        values = [record.value for _, record in sorted(found.items()) if record.key == key]
        assert values == [b"%03d" % n for n in range(2 * steps)]


@with_api(nodes=1)
async def test_a_deleted_participant_does_not_hold_up_the_others(cluster):
    client = Client(cluster)
    await client.topics("a", "b")
    await client.run(records("a", b"1"), records("b", b"1"))
    await client.api.admin.delete_topic(admin.DeleteTopicRequest(name="a"), ANYONE)
    assert await client.run(step=1, end=COMMIT) == COMMITTED
    assert await client.values("b") == [b"1"]


@with_api(nodes=1)
async def test_a_hold_delays_commits_until_it_is_released_or_expires(cluster):
    client, holds = Client(cluster), cluster.nodes[1].services._transactions.holds
    await client.topics("a", "b")
    batches = records("a", b"1"), records("b", b"1")
    assert not await holds.hold(7, 5_000, Deadline(5))
    await client.run(*batches, end=COMMIT)
    with refused("OPERATION_CONFLICT"):
        await holds.release(7, Deadline(5), was_held=False)
    for number in 2, 3:
        assert await holds.hold(number, 5_000, Deadline(5))
        committing = asyncio.ensure_future(client.run(*batches, number=number, end=COMMIT))
        await asyncio.sleep(3)
        assert len(await client.values("a")) == number - 1
        if number == 2:
            await holds.release(number, Deadline(5), was_held=True)
        assert await committing == COMMITTED
    with refused("OPERATION_CONFLICT", "expired"):
        await holds.release(3, Deadline(5), was_held=True)


def voters(cluster):
    catalog = cluster.brokers()[0].catalog
    return {len(catalog.group(one).observed.voters) for one in internal_topic(cluster).group_ids}


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_coordinators_gain_replicas_with_the_cluster_and_leave_a_drained_node(cluster):
    client = Client(cluster)
    await client.topics("a")
    await client.run(records("a", b"1"), timeout_ms=3_600_000)
    await grow(cluster, 2, 3)
    await cluster.until(lambda: voters(cluster) == {3}, "three replicas", within_s=300)
    for name in "a", TRANSACTIONS_TOPIC:
        alter = admin.AlterTopicRequest(name=name, config={"replication_factor": 2})
        await client.api.admin.alter_topic(alter, ANYONE)
    await client.api.admin.drain_node(admin.DrainNodeRequest(node_id=1), ANYONE)
    await cluster.until(lambda: not cluster.brokers()[0].replicas.all(), "a drain", within_s=300)
    assert await Client(cluster, 2).run(step=1, end=COMMIT) == COMMITTED
    assert await Client(cluster, 3).values("a") == [b"1"]


@pytest.mark.longer
@simulated(nodes=1, workers=2)
async def test_the_workers_of_a_node_share_the_coordinators(cluster):
    await Client(cluster).topics("a", "b")
    for node_id in cluster.nodes:
        batches = records("a", b"1"), records("b", b"1")
        await Client(cluster, node_id).run(*batches, session=str(node_id), end=COMMIT)
    assert await Client(cluster).values("b") == [b"1"] * 2
    group_ids = internal_topic(cluster).group_ids
    assert all(any(map(broker.replicas.get, group_ids)) for broker in cluster.brokers())


@pytest.mark.longer
@with_api
async def test_a_forced_recovery_includes_the_coordinators_and_aborts_what_is_open(cluster):
    client = Client(cluster)
    await client.topics("a")
    await client.run(records("a", b"open"), timeout_ms=3_600_000)
    await asyncio.sleep(0.5)
    async with await ClusterBackend(cluster).connect() as native:
        for node_id in 2, 3:
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(3)
        plan = await recovery.plan_recovery(native, await native.admin.get_cluster(), [2, 3])
        await recovery.carry_out(native, plan)
        assert plan.count(recovery.RECOVERED) == 9
    with aborted("NO_LEADER", "recovered"):
        await client.run(step=1, end=COMMIT)
    await client.run(records("a", b"new"), number=2, end=COMMIT)
    assert await client.values("a") == [b"new"]


@pytest.mark.exhaustive
@with_api
async def test_lost_coordinators_are_replaced_and_their_transactions_aborted(cluster):
    client = Client(cluster)
    await client.topics("a")
    await client.run(records("a", b"orphan"), timeout_ms=3_600_000)
    alter = admin.AlterTopicRequest(name=TRANSACTIONS_TOPIC, config={"replication_factor": 1})
    await client.api.admin.alter_topic(alter, ANYONE)
    await cluster.until(lambda: voters(cluster) == {1}, "one replica", within_s=300)
    await asyncio.sleep(5)
    lost = leading_node(cluster, coordinator_of(cluster, "~~s"))
    client = Client(cluster, lost.node_id % 3 + 1)
    await lost.crash()
    removal = admin.RemoveNodeRequest(node_id=lost.node_id, force=True)
    await client.api.admin.remove_node(removal, ANYONE)
    await asyncio.sleep(5)
    await client.api.admin.delete_topic(admin.DeleteTopicRequest(name=TRANSACTIONS_TOPIC), ANYONE)
    assert await client.run(records("a", b"new"), session="other", end=COMMIT) == COMMITTED
    assert await client.values("a") == []
    await at_rest(cluster)
    assert await client.values("a") == [b"new"]
