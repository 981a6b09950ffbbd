"""`quorumq cluster recover --all` on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from node.cli import recovery
from node.cli.failures import CommandFailed
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.admin_harness import play
from tests.simulation.cluster import SimCluster


@pytest.mark.parametrize("is_interrupted", [False, pytest.param(True, marks=pytest.mark.longer)])
def test_the_last_node_continues_with_what_it_has(is_interrupted: bool) -> None:
    async def scenario(cluster: SimCluster) -> None:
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
            with pytest.raises(
                CommandFailed, match="INCOMPLETE: 2 partitions have no replica left"
            ):
                recovery.check_outcome(plan)
            assert (await admin.get_record("a", 1, 0)).value == b"kept"
            await client.send("a", b"new", partition=0)

            await admin.delete_topic("single")
            await asyncio.sleep(2.0)
            assert (await recovery.plan_recovery(client, await admin.get_cluster(), [])).is_empty
            assert not (await admin.get_statistics()).subscriptions[0].is_unknown

    play(scenario)
