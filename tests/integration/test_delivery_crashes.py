"""Kills nodes while records are delivered, dead-lettered and redriven (invariant 7).

The simulation's test_delivery_steps.py crashes a node at each single step.
"""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, OperationState
from quorumq.v1 import messaging_pb2 as pb
from tests.integration.load import leader_of
from tests.integration.proxies import Proxy
from tests.integration.queue_load import QueueLoad
from tests.integration.stubs import TIMEOUT_S, stubs
from tests.integration.watching import ended, until_none

pytestmark = pytest.mark.longer


async def test_a_lease_that_did_not_leave_its_leader_comes_from_the_next_one(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic)
    await client.admin.create_subscription(topic, "q", kind="queue", lease_ms=3_600_000)
    leader = await leader_of(client, topic)
    opening = pb.OpenSession(topic=topic, subscription="q", window_records=1)

    async def no_lease() -> bool:
        return not await client.admin.list_leases(topic, "q")

    async with Proxy(cluster.nodes[leader].client_endpoint) as wire, stubs(wire.endpoint) as node:
        call = node.messaging.Consume(timeout=TIMEOUT_S)
        await call.write(pb.ConsumeRequest(open=opening))
        opening.session_id = (await call.read()).opened.session_id
        wire.silent = True
        await client.send(topic, b"job")
        await until_none(no_lease)
        (lease,) = await client.admin.list_leases(topic, "q")
        cluster.kill(leader)
    other = cluster.nodes[cluster.running[0]]
    async with client.consumer(topic, "q") as rival, stubs(other.client_endpoint) as node:
        await client.send(topic, b"later")
        assert (await anext(rival)).value == b"later"
        call = node.messaging.Consume(timeout=TIMEOUT_S)
        await call.write(pb.ConsumeRequest(open=opening))
        while not (response := await call.read()).HasField("delivery"):
            pass
        assert response.delivery.lease_id == lease.lease_id
        assert [(one.first, one.delivery_count) for one in response.delivery.ranges] == [(0, 1)]


@pytest.mark.exhaustive  # CI covers this in simulations.
async def test_dead_letters_leave_once_and_come_back_once(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    async with QueueLoad(client, topic, pause_s=0.05).running() as load:
        for node_id in cluster.nodes:
            cluster.kill(node_id)
            await load.progress(100)
            await cluster.restart(node_id)
    count = len(load.given_up)
    # So slowly that it lasts through the kills.
    redrive = await client.admin.redrive(load.dead_letter_topic, records_per_s_max=count // 6)
    back: list[int] = []
    async with client.consumer(topic, "queue", window_records=count) as consumer:
        for node_id in cluster.nodes:
            cluster.kill(node_id)
            await cluster.restart(node_id)
        assert (await ended(client, redrive))[-1].state == OperationState.SUCCEEDED
        while records := await consumer.getmany(timeout_ms=1_000 if len(back) >= count else None):
            for record in records:
                back.append(int(record.value or b""))
                record.ack()
    assert sorted(back) == sorted(load.given_up)
