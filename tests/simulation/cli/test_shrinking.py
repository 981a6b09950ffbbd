"""Shrinks a simulated cluster as `quorumq cluster drain --lower-replication` does."""

import asyncio

import pytest

from node.cli.framework.failures import CommandFailed
from node.cli.nodes import shrinking
from node.cli.nodes.cluster import problems_of, warnings_of
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated

pytestmark = pytest.mark.longer


async def drain_warnings(client):
    await asyncio.sleep(3)
    return [one for one in warnings_of(await client.admin.get_cluster()) if " waits: " in one]


async def shrink(client, node_id):
    plan = await shrinking.plan_shrinking(client, node_id)
    drain = await shrinking.start_shrinking(client, plan)
    states = [one.state async for one in client.admin.watch_operation(drain.operation_id)]
    assert states[-1] == pb.OPERATION_STATE_SUCCEEDED


async def factors(client, *names):
    topics = [(await client.admin.describe_topic(name)).topic for name in names]
    return [topic.config.replication_factor for topic in topics]


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [1, 2])
def test_a_waiting_drain_is_reported_and_ended_by_its_advice(workers):
    async def scenario(cluster):
        async with await ClusterBackend(cluster).connect() as client:
            admin = client.admin
            await admin.create_topic("wide", partitions=2, retention_ms=86_400_000)
            await admin.create_topic("single", replication_factor=1)
            await client.routing.declare_queue("shared", placement="shared")
            await client.send("wide", b"kept", partition=1)
            await admin.drain_node(3)
            (warning,) = await drain_warnings(client)
            assert warning.startswith("the drain of node 3 waits: ")
            assert warning.endswith(
                "Add a node, or run `quorumq cluster drain 3 --lower-replication` to lower the"
                " replication factor of '$internal/shared', default/wide"
            )

            plan = await shrinking.plan_shrinking(client, 3)
            assert [topic.name for topic in plan.topics] == ["default/wide", "$internal/shared"]
            assert await factors(client, "wide") == [3], "only a preview"
            await shrink(client, 3)
            assert await factors(client, "wide", "single", "shared") == [2, 1, 2]
            assert await drain_warnings(client) == []
            seen = await admin.get_cluster()
            assert problems_of(seen) == []
            assert warnings_of(seen)[0].endswith("Add a third node")
            assert (await admin.get_record("wide", 1, 0)).value == b"kept"
            assert (await admin.describe_topic("wide")).topic.config.retention_ms == 86_400_000

            await admin.drain_node(3, cancel=True)
            await asyncio.sleep(3)
            assert await factors(client, "wide", "single", "shared") == [3, 1, 3]

    simulated(workers=workers).run(scenario)


@simulated
async def test_more_topics_than_may_change_at_once(cluster, *, monkeypatch):
    monkeypatch.setattr(shrinking, "_RUNNING_MAX", 2)
    monkeypatch.setattr(shrinking, "_KEPT_MAX", 4)
    async with await ClusterBackend(cluster).connect() as client:
        for name in "abcd":
            await client.admin.create_topic(name)
        monkeypatch.setattr(shrinking, "OPERATION_KEPT_MS", 1 << 62)  # whatever the simulated date
        with pytest.raises(CommandFailed, match="waits for 1 topics"):
            await shrink(client, 3)
        assert await factors(client, *"abcd") == [2, 2, 2, 3]
        monkeypatch.setattr(shrinking, "_KEPT_MAX", 10)
        await shrink(client, 3)


@pytest.mark.exhaustive
@simulated(nodes=4)
async def test_a_node_that_is_down_is_named_and_not_relied_on(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("t", partitions=4)
        await cluster.nodes[4].crash()
        await asyncio.sleep(5)
        await client.admin.drain_node(3)
        (warning,) = await drain_warnings(client)
        assert warning.endswith("Add a node, or start node 4")
        with pytest.raises(CommandFailed, match="node 4 would have to keep the replicas"):
            await shrinking.plan_shrinking(client, 3)
