"""`quorumq cluster recover --all` on a simulated cluster."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from cluster.worker_address import WORKER_ID_STEP
from node.cli.framework.failures import CommandFailed
from node.cli.nodes import recovery
from quorumq import connect
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated


@pytest.mark.parametrize("is_interrupted", [False, pytest.param(True, marks=pytest.mark.longer)])
@simulated
async def test_the_last_node_continues_with_what_it_has(cluster, *, is_interrupted):
    async with await ClusterBackend(cluster).connect() as client:
        admin = client.admin
        await admin.create_topic("a", partitions=2)
        await admin.create_subscription("a", "q", kind="queue")
        await admin.create_topic("single", partitions=3, replication_factor=1)
        await client.send("a", b"kept", partition=1)
        await asyncio.sleep(0.5)
        for node_id in (2, 3):
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(3.0)

        statistics = await admin.get_statistics()
        assert statistics.subscriptions[0].is_unknown
        assert statistics.totals.unreported_partitions == 4

        seen = await admin.get_cluster()
        with pytest.raises(CommandFailed, match="node 3 does not answer"):
            await recovery.plan_recovery(client, seen, [2])
        with pytest.raises(CommandFailed, match="node 1 is running"):
            await recovery.plan_recovery(client, seen, [1, 2, 3])
        plan = await recovery.plan_recovery(client, seen, [2, 3])
        assert plan.recovers_controller
        assert (plan.count(recovery.RECOVER), plan.count(recovery.GONE)) == (2, 2)
        assert plan.unaffected_partitions == 1
        assert not (await admin.get_cluster()).HasField("controller"), "only a preview"

        if is_interrupted:
            await admin.recover_partition("", lost_node_ids=[2, 3])
            await admin.remove_node(2, force=True)
            plan = await recovery.plan_recovery(client, await admin.get_cluster(), [2, 3])
            assert (plan.recovers_controller, list(plan.lost)) == (False, [3])
        await recovery.carry_out(client, plan)
        assert plan.count(recovery.RECOVERED) == 2
        with pytest.raises(CommandFailed, match="INCOMPLETE: 2 partitions have no replica left"):
            recovery.check_outcome(plan)
        assert (await admin.get_record("a", 1, 0)).value == b"kept"
        await client.send("a", b"new", partition=0)

        await admin.delete_topic("single")
        await asyncio.sleep(2.0)
        assert (await recovery.plan_recovery(client, await admin.get_cluster(), [])).is_empty
        assert not (await admin.get_statistics()).subscriptions[0].is_unknown


@pytest.mark.longer
@pytest.mark.parametrize("asked", [1, 1 + WORKER_ID_STEP])
@simulated(workers=2)
async def test_a_node_with_workers_continues_alone(cluster: SimCluster, *, asked: int) -> None:
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("a", partitions=4)
        await client.admin.create_topic("single", partitions=6, replication_factor=1)
        for partition in range(4):
            await client.send("a", b"kept", partition=partition)
    await asyncio.sleep(0.5)
    for node_id in (2, 3):
        await cluster.machines[node_id].crash()
    await asyncio.sleep(3.0)

    endpoint, channels = cluster.nodes[asked].client_endpoint, cluster.clients.channel
    async with await connect([endpoint], channels=channels, rng=Random(1)) as client:
        admin = client.admin
        plan = await recovery.plan_recovery(client, await admin.get_cluster(), [2, 3])
        assert (plan.recovers_controller, list(plan.lost)) == (True, [2, 3])
        assert (plan.count(recovery.RECOVER), plan.count(recovery.GONE)) == (4, 4)
        assert plan.unaffected_partitions == 2

        await recovery.carry_out(client, plan)
        assert (plan.count(recovery.RECOVERED), plan.count(recovery.GONE)) == (4, 4)
        for partition in range(4):
            assert (await admin.get_record("a", partition, 0)).value == b"kept"
            await client.send("a", b"new", partition=partition)
        await admin.delete_topic("single")
        await asyncio.sleep(2.0)
        seen = await admin.get_cluster()
        assert [(node.node_id, len(node.workers)) for node in seen.nodes] == [(1, 2)]
        assert (await recovery.plan_recovery(client, seen, [])).is_empty
        for partition in (await admin.describe_topic("a")).partitions:
            replicas = [(one.node_id, one.role) for one in partition.replicas]
            assert replicas == [(1, pb.REPLICA_ROLE_VOTER)]


@pytest.mark.longer
@simulated(workers=2)
async def test_a_worker_of_the_last_node_is_lost_too(cluster: SimCluster) -> None:
    worker = 1 + WORKER_ID_STEP
    async with await ClusterBackend(cluster).connect() as client:
        admin = client.admin
        await admin.create_topic("a", partitions=4)
        for partition in range(4):
            await client.send("a", b"kept", partition=partition)
        await asyncio.sleep(0.5)
        for node_id in (2, 3):
            await cluster.machines[node_id].crash()
        await asyncio.sleep(3.0)
        with pytest.raises(CommandFailed, match="worker 1 of node 1 is running"):
            await recovery.plan_recovery(client, await admin.get_cluster(), [2, 3, worker])

        await cluster.nodes[worker].crash()
        await asyncio.sleep(3.0)
        seen = await admin.get_cluster()
        with pytest.raises(CommandFailed, match=f"worker 1 of node 1 does .* --lost {worker}"):
            await recovery.plan_recovery(client, seen, [2, 3])
        plan = await recovery.plan_recovery(client, seen, recovery.silent_nodes(seen))
        assert [*map(plan.name_of, plan.lost)] == ["node 2", "node 3", "worker 1 of node 1"]
        await recovery.carry_out(client, plan)
        assert (plan.count(recovery.RECOVERED), plan.count(recovery.GONE)) == (2, 2)
        for one in plan.partitions:
            if one.outcome == recovery.RECOVERED:
                assert (await admin.get_record("a", one.partition, 0)).value == b"kept"
