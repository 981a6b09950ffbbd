"""Nodes with damaged disks continue with the best surviving copy of each group."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.cli.nodes import recovery
from node.store.storage import keys
from quorumq import QuorumqError
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import FORGETTABLE_BATCHES, SimCluster
from tests.simulation.harness import simulated
from tests.simulation.shared.harness import checkpoint, salvage
from tests.tiers import tiered

PARTITIONS = 3


async def stored(client):
    return {(r.partition, r.offset): r.value async for r in client.reader("t", follow=False)}


async def drained(client):
    delivered = set()
    with suppress(TimeoutError):
        async with asyncio.timeout(3), client.consumer("t", "q") as consumer:
            async for record in consumer:
                delivered.add(record.value)
                record.ack()
    return delivered


def groups_of(cluster):
    return cluster.brokers()[0].catalog.topic_by_name("default/t").group_ids


async def until_replicated(cluster):
    def is_replicated():
        for node in cluster.nodes.values():
            rows = list(node.broker.catalog.groups()) if node.is_up else []
            if not rows or not all(row.is_settled() for row in rows):
                return False
            if any(group.is_salvaged for group in node.broker.cluster.groups()):
                return False
        return True

    await cluster.until(is_replicated, "new replicas")


def lose_rows(node, random, count, groups=(2, 4)):
    """Deletes neighbouring rows of some groups, as a lost block does."""
    begin, end = keys.group_bounds(groups[0])[0], keys.group_bounds(groups[1])[1]
    stored = [key for key, _ in node.engine.scan(begin, end)]
    at, batch = random.randrange(len(stored)), node.engine.new_batch()
    for key in stored[at : at + count]:
        batch.delete(key)
    node.engine.write(batch)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 31))
@simulated
async def test_each_group_keeps_its_best_copy_and_all_replicas_agree(cluster, *, seed):
    random = cluster.random

    def agree(group_id):
        machines = [local.store.machine for local in cluster.replicas(group_id)]
        states = {(one.applied_index, one.count_records()) for one in machines}
        return (len(machines), len(states)) == (3, 1)

    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("t", partitions=PARTITIONS)
        await client.admin.create_subscription("t", "q", kind="queue")
        for number in range(random.choice((30, 180))):
            await client.send("t", b"%d" % number, partition=number % PARTITIONS)
        before = await stored(client)
        await asyncio.sleep(1.0)
        damaged = random.sample(list(cluster.nodes.values()), 1 + seed % 3)
        has_whole_copy = len(damaged) < 3 or seed % 2
        for node in damaged:
            is_spared = has_whole_copy and node is damaged[-1] and len(damaged) == 3
            await node.crash(forget_synced=0 if is_spared else FORGETTABLE_BATCHES)
            if not is_spared:
                lose_rows(node, random, random.choice((0, 3, 10)))
        for node in damaged:
            await node.salvage()
            node.start()

        await asyncio.sleep(3.0)
        plan = await recovery.plan_recovery(client, await client.admin.get_cluster(), [])
        assert plan.recovers_controller == (len(damaged) > 1), "salvaged replicas never vote"
        await recovery.carry_out(client, plan)
        recovery.check_outcome(plan)
        await until_replicated(cluster)
        after = await stored(client)
        assert after.items() <= before.items()
        assert len(after) >= len(before) - (0 if has_whole_copy else 30)

        assert await drained(client) == set(after.values())
        for node_id in cluster.nodes:
            for partition in range(PARTITIONS):
                with suppress(QuorumqError):
                    await client.admin.transfer_leader("t", partition, to_node_id=node_id)
            assert await stored(client) == after
        await cluster.until(lambda: all(map(agree, groups_of(cluster))), "equal replicas")


@pytest.mark.longer
@simulated
async def test_a_salvaged_replica_stays_out_after_a_restart(cluster: SimCluster) -> None:
    await cluster.create_topic("default/t", partitions=1)
    await asyncio.sleep(1.0)
    for node in cluster.nodes.values():
        await node.crash()
    await cluster.nodes[1].salvage()
    cluster.nodes[2].start()
    for _ in range(2):
        cluster.nodes[1].start()
        await asyncio.sleep(5.0)
        assert not any(g.is_leader for b in cluster.brokers() for g in b.cluster.groups())
        await cluster.nodes[1].crash()
    cluster.nodes[1].start()
    cluster.nodes[3].start()
    await until_replicated(cluster)


async def work_randomly(client, random):
    """Returns the values that a queue has acknowledged."""
    acked = set()
    async with client.producer("t") as producer, client.consumer("t", "q", window_records=4) as q:
        for step in range(random.choice((15, 70))):
            value, kind = b"%d" % step, random.random()
            producer.send(value + b"a")
            await producer.send_and_wait(value + b"b")
            if kind < 0.2:
                transaction = await client.transaction().start()
                transaction.send("t", value + b"t")
                await transaction.flush()
                await (transaction.commit() if kind < 0.1 else transaction.abort())
            elif kind < 0.3:
                for _ in range(2):
                    await client.send("t", value + b"d", dedup_id=value.decode())
            record = await anext(aiter(q))
            record.ack()
            acked.add(record.value)
    return acked


@pytest.mark.parametrize("seed", tiered(range(200), quick=3))
@simulated(nodes=1)
async def test_a_single_node_loses_only_the_records_whose_rows_are_lost(cluster, *, seed):
    random, node = cluster.random, cluster.nodes[1]
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "q", kind="queue")
        acked = await work_randomly(client, random)
        before = await stored(client)
    await node.stop()
    count = random.choice((1, 4, 25))
    lose_rows(node, random, count, (2, 2) if seed % 5 else (1, 1))
    findings = " ".join(await node.salvage())
    node.start()
    await cluster.until(lambda: node.broker.replicas.led(), "a leader")
    await until_replicated(cluster)
    machine = node.broker.replicas.get(2).store.machine
    await cluster.until(lambda: not machine.transactions.open, "ended transactions")

    async with await ClusterBackend(cluster).connect() as client:
        if "salvaged-2" in findings:
            values = [r.value async for r in client.reader("salvaged-2", follow=False)]
            assert values == list(before.values())
            return
        after = await stored(client)
        lost = set(before.values()) - set(after.values())
        assert len(lost) <= 3 * count, findings
        assert not lost or "is lost" in findings or "are lost" in findings
        if "reappeared" in findings and count > 1:
            after = {place: value for place, value in after.items() if value in before.values()}
        if "other offsets" not in findings:
            assert after.items() <= before.items()
        assert set(after.values()) <= set(before.values()), "an aborted record has appeared"
        assert len(set(after.values())) == len(after)
        await client.send("t", b"new")
        if await client.admin.list_subscriptions("t"):
            assert await drained(client) >= {*after.values(), b"new"} - acked


@pytest.mark.parametrize("obstacle", ["quota", "name"])
@simulated(nodes=1, checkpoint_entries_max=1_000)
async def test_an_outdated_catalog_cannot_refuse_the_records_of_a_lost_topic(cluster, *, obstacle):
    node = cluster.nodes[1]
    other = "salvaged-3" if obstacle == "name" else "other"
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(other)
        await client.send(other, b"other")
        if obstacle == "quota":
            await client.security.set_quota(namespace="default", partitions_max=1)
        await checkpoint(cluster)
        await client.admin.create_topic("team/t")
        await client.send("team/t", b"kept")
    entries = keys.group_key(CONTROLLER_GROUP_ID, keys.ENTRY)
    lost = [key for key, _ in node.engine.scan(entries, keys.prefix_end(entries))]

    (finding,) = await salvage(cluster, lost=lost)

    _, name = finding.split(" with no known topic are in ")
    async with await ClusterBackend(cluster).connect() as client:
        assert [r.value async for r in client.reader(name, follow=False)] == [b"kept"]
        assert [r.value async for r in client.reader(other, follow=False)] == [b"other"]
