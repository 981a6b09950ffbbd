"""A node can lose its peers and keep its clients: these go on through another one. Where a
partition has no leader at all, that would help nobody."""

from __future__ import annotations

import asyncio
from itertools import combinations

import pytest

import quorumq
from quorumq.errors import Unavailable
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import group_of, leading_node

PARTITIONS = 3
WITHIN_S = 25  # a node has 15 s until it says that it can not read a partition


async def consume(client: quorumq.Client, kind: str, seen: list[bytes]) -> None:
    if kind == "reader":
        async for found in client.reader("t"):
            seen.append(found.value or b"")
        return
    async with client.consumer("t", kind) as consumer:
        async for record in consumer:
            seen.append(record.value or b"")
            record.ack()


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["reader", "queue", "stream"])
@simulated(nodes=3, until_s=900)
async def test_who_is_served_by_a_node_without_peers_goes_on_through_another_one(cluster, *, kind):
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client, await backend.connect() as other:
        await client.admin.create_topic("t", partitions=PARTITIONS)
        if kind != "reader":
            await client.admin.create_subscription("t", kind, kind=kind)
        seen: list[bytes] = []
        consuming = asyncio.ensure_future(consume(client, kind, seen))
        sent = 0
        # Readers are served by the leader, consumers by any node.
        serving = [leading_node(cluster).node_id] if kind == "reader" else list(cluster.nodes)
        for node_id in serving:
            for is_cut_off in (False, True):
                if is_cut_off:
                    cluster.network.isolate(node_id, cluster.nodes)
                async with other.producer("t") as producer:
                    for partition in range(PARTITIONS):
                        producer.send(b"%d" % sent, partition=partition)
                        sent += 1
                await cluster.until(
                    lambda: len(seen) >= sent,  # noqa: B023
                    f"all {sent} records, without node {node_id}",
                    within_s=WITHIN_S,
                )
            cluster.network.heal()
        assert sorted(seen) == sorted(b"%d" % number for number in range(sent))
        consuming.cancel()
        await asyncio.wait([consuming])


@pytest.mark.exhaustive
@simulated(nodes=5, until_s=900)
async def test_a_partition_without_leader_holds_up_the_others_once_at_most(cluster):
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client, await backend.connect() as other:
        await client.admin.create_topic("t", partitions=PARTITIONS)
        await client.admin.create_subscription("t", "queue", kind="queue")
        seen: list[bytes] = []
        consuming = asyncio.ensure_future(consume(client, "queue", seen))
        catalog = cluster.brokers()[0].controller.catalog
        homes = []
        for partition in range(PARTITIONS):
            group = catalog.group(group_of(cluster, partition))
            assert group is not None
            homes.append({replica.node_id for replica in group.replicas})
            async with other.producer("t") as producer:
                await producer.send_and_wait(b"", partition=partition)
        await cluster.until(lambda: len(seen) == PARTITIONS, "the first records")
        lost = next(
            set(pair)
            for pair in combinations(cluster.nodes, 2)
            if len({len(home & set(pair)) for home in homes}) > 1
            and any(len(home & set(pair)) == 2 for home in homes)
        )
        for node_id in lost:
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(15)  # the room of the lost partition goes to the others
        live = next(p for p, home in enumerate(homes) if len(home & lost) < 2)
        async with other.producer("t") as producer:
            for number in range(60):
                await producer.send_and_wait(b"", partition=live)
                await cluster.until(
                    lambda: len(seen) > PARTITIONS + number,  # noqa: B023
                    f"record {number}",
                    within_s=0.5,
                )
                await asyncio.sleep(0.5)
        consuming.cancel()
        await asyncio.wait([consuming])


@pytest.mark.parametrize("kind", ["queue", "stream"])
@simulated(nodes=3, until_s=900)
async def test_a_consumer_tells_that_no_partition_has_a_leader(cluster, *, kind: str):
    """And goes on when there is one again."""
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client:
        await client.admin.create_topic("t", partitions=PARTITIONS)
        await client.admin.create_subscription("t", kind, kind=kind)
        async with client.consumer("t", kind, timeout_ms=10_000) as consumer:
            for node_id in (2, 3):
                await cluster.nodes[node_id].crash()
            with pytest.raises(Unavailable, match="NO_LEADER: no partition of t has a leader"):
                await consumer.getmany(timeout_ms=60_000)
            for node_id in (2, 3):
                cluster.nodes[node_id].start()
            async with client.producer("t") as producer:
                await producer.send_and_wait(b"x")
            assert (await anext(consumer)).value == b"x"
