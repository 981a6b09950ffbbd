"""Uses schedules, selectors and groups on one node with two workers, before and after a crash.

The kernel gives each connection to either worker, so every part opens several.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.activemq.stomp.peer import peers
from tests.integration.metrics import metrics
from tests.integration.watching import until_none
from tests.simulation.schedules.harness import listed, numbers

CONNECTIONS, PARTITIONS = 6, 4
TICKS = 30


def stomp_selectors_and_groups(endpoint: str) -> None:
    with peers([endpoint]) as connect_peer:
        consumers = [connect_peer() for _ in range(CONNECTIONS)]
        for number, peer in enumerate(consumers):
            peer.subscribe("/queue/selected", selector=f"who = 'c{number}'")
        for number, peer in enumerate(consumers):
            peer.send("/queue/selected", "mine", who=f"c{(number + 1) % CONNECTIONS}")
        for number, peer in enumerate(consumers):
            assert peer.take()[0].headers["who"] == f"c{number}"
        first, *others = consumers
        first.subscribe("/queue/grouped", id="2")
        first.send("/queue/grouped", "opening", JMSXGroupID="g")
        assert first.bodies(1) == ["opening"]
        for peer in others:
            peer.subscribe("/queue/grouped", id="2")
        for number, peer in enumerate(others):
            peer.send("/queue/grouped", str(number), JMSXGroupID="g")
        assert first.bodies(len(others)) == [str(number) for number in range(len(others))]
        for peer in consumers:
            peer.close()


def stomp_schedules(endpoint: str) -> None:
    with peers([endpoint]) as connect_peer:
        for _ in range(CONNECTIONS):
            peer = connect_peer()
            for end in ("abort", "commit"):
                peer.call("begin", end)
                timing = {"AMQ_SCHEDULED_PERIOD": "3600000", "AMQ_SCHEDULED_REPEAT": "1"}
                peer.send("/queue/hourly", end, transaction=end, **timing)
                peer.call(end, end)


async def native_selectors_and_groups(cluster: LocalCluster, client: Client) -> None:
    for partition in range(PARTITIONS):
        for who in range(CONNECTIONS):
            await client.send("work", b"%d" % who, headers={"who": who}, partition=partition)
    async with AsyncExitStack() as stack:
        owners: dict[bytes, set[int]] = {}
        arrived: asyncio.Queue[None] = asyncio.Queue()

        async def consume_groups(who: int, own: Client) -> None:
            async with own.consumer("keyed", "groups") as consumer:
                async for record in consumer:
                    owners.setdefault(record.key, set()).add(who)
                    record.ack()
                    arrived.put_nowait(None)

        tasks = []
        for who in range(CONNECTIONS):
            own = await stack.enter_async_context(await connect(cluster.servers))
            async with own.consumer("work", "queue", selector=f"who = {who}") as consumer:
                for _ in range(PARTITIONS):
                    record = await anext(consumer)
                    assert record.value == b"%d" % who
                    record.ack()
            tasks.append(asyncio.ensure_future(consume_groups(who, own)))
        for _ in range(3):
            for key in range(12):
                await client.send("keyed", b"", key=b"%d" % key)
                await arrived.get()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert [len(found) for found in owners.values()] == [1] * 12


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_schedules_selectors_and_groups_span_workers() -> None:
    async with LocalCluster(1, workers=2, activemq=True) as cluster:
        node = cluster.nodes[1]
        async with await connect(cluster.servers) as client:
            for topic in ("work", "keyed", "ticks"):
                await client.admin.create_topic(topic, partitions=PARTITIONS, replication_factor=1)
            await client.admin.create_subscription("work", "queue", kind="queue")
            await client.admin.create_subscription(
                "keyed", "groups", kind="queue", message_groups=True
            )
            await native_selectors_and_groups(cluster, client)
            await asyncio.to_thread(stomp_selectors_and_groups, node.stomp_endpoint)
            await asyncio.to_thread(stomp_schedules, node.stomp_endpoint)
            await client.schedules.create_schedule(
                b"", topic="ticks", schedule_id="tick", period_ms=200, repeat=TICKS - 1
            )
            await listed(client, lambda found: any(one.published_count for one in found))
        cluster.kill(1)
        await cluster.restart(1, timeout_s=90)

        async with await connect(cluster.servers) as client:
            hourly = await listed(client, lambda found: len(found) == CONNECTIONS)
            assert {one.queue for one in hourly} == {"hourly"}
            assert await numbers(client, "ticks") == list(range(1, TICKS + 1))

            async def is_miscounted() -> bool:
                return (await metrics(node))["quorumq_schedules"] != CONNECTIONS

            await until_none(is_miscounted)
            for one in hourly:
                async with await connect(cluster.servers) as other:
                    assert await other.schedules.cancel_schedule(one.schedule_id)
            assert await client.schedules.list_schedules() == []
            await native_selectors_and_groups(cluster, client)
            await asyncio.to_thread(stomp_selectors_and_groups, node.stomp_endpoint)
