"""Tests that a pull gets its leases in the log entry that opens its session."""

import asyncio

from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask, create, produce
from tests.simulation.consuming_harness import create_queue
from tests.simulation.entries.harness import leading
from tests.simulation.harness import simulated
from tests.simulation.network import NetworkFaults


async def backlog(cluster):
    """Returns the leader's node and its Raft group, after storing six records."""
    await create(cluster, 1, "t", partitions=1)
    await create_queue(cluster)
    await produce(cluster, "t", 0, *[b"job"] * 6)
    cluster.network.faults = NetworkFaults.fixed_delay(20)
    node_id, local = leading(cluster, "t")
    return node_id, local.group


async def pull(cluster, node_id, request_id, after_s=0):
    await asyncio.sleep(after_s)
    request = pb.PullRequest(
        topic="t", subscription="q", session_id="s", request_id=request_id, max_records=2
    )
    deliveries = (await ask(cluster, node_id, methods.PULL, request)).deliveries
    return [n for one in deliveries for run in one.ranges for n in range(run.first, run.last + 1)]


@simulated
async def test_each_pull_of_a_backlog_needs_one_entry_and_gets_its_own_records(cluster):
    node_id, group = await backlog(cluster)
    before = group.last_index
    assert await pull(cluster, node_id, "a") == [0, 1]
    assert group.last_index == before + 1
    others = await asyncio.gather(pull(cluster, node_id, "b"), pull(cluster, node_id, "c"))
    assert [len(one) for one in others] == [2, 2]
    assert sorted(others[0] + others[1]) == [2, 3, 4, 5]
    assert [await pull(cluster, node_id, name) for name in "bc"] == others


@simulated
async def test_a_repeat_that_overtakes_the_entry_gets_no_further_records(cluster):
    node_id, _ = await backlog(cluster)
    first = asyncio.ensure_future(pull(cluster, node_id, "a"))
    assert await pull(cluster, node_id, "a", after_s=0.02) == [0, 1]
    await asyncio.gather(first, return_exceptions=True)
    assert await pull(cluster, node_id, "b") == [2, 3]
