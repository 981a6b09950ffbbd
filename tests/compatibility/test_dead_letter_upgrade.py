"""Tests an upgrade from machine version 9, with dead letters in transit."""

import asyncio

import pika
import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.v1 import admin_pb2
from tests.compatibility.dead_letters import JOBS, publishing, reject, until_settled
from tests.compatibility.upgrading import SETTINGS, outdated, upgrade_all
from tests.integration.backups import create, pull, restore, values
from tests.integration.watching import ended, until_none


async def declare(client, exchange, *queues):
    await client.routing.declare_exchange(exchange, "fanout")
    for queue in queues:
        await client.routing.declare_queue(queue)
        await client.routing.bind(exchange, queue=queue)


async def until_stored(client, topic, count):
    async def missing():
        return max(0, count - len(await values(client, topic)))

    await until_none(missing)


def deaths_of_first(url, queue):
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        _, properties, _ = connection.channel().basic_get(queue)
    return [(one["queue"], one["reason"], one["count"]) for one in properties.headers["x-death"]]


@pytest.fixture
def old_cluster(release):
    return LocalCluster(environment=release("a23290fc").environment, settings=SETTINGS, amqp=True)


@pytest.mark.exhaustive
async def test_dead_letters_arrive_once_and_old_ones_can_be_redriven(old_cluster, tmp_path):
    async with old_cluster as cluster, await connect(cluster.servers) as client:
        await declare(client, "news", "load", "archive")
        await declare(client, "failures", "failed")
        await client.routing.declare_queue("delay", message_ttl_ms=100, dead_letter_exchange="news")
        await client.routing.declare_queue("jobs", dead_letter_exchange="failures")
        await reject(client, "jobs", JOBS)
        await until_settled(client, "jobs")
        await create(client, tmp_path)

        async with publishing(client, "delay") as sent:
            await until_stored(client, "archive", 10)
            assert (await client.admin.get_cluster()).machine_version == 9
            await upgrade_all(cluster, client)
            await until_stored(client, "archive", len(sent) + 10)
        await until_settled(client, "delay")
        for queue in ("load", "archive"):
            assert sorted(await values(client, queue), key=int) == sent
        url = cluster.nodes[1].amqp_url
        assert await asyncio.to_thread(deaths_of_first, url, "load") == [("delay", "expired", 1)]

        await client.settle([one.receipt for one in await pull(client, "failed", "queue", 10)])
        *_, redrive = await ended(client, await client.admin.redrive("failed"))
        assert redrive.state == admin_pb2.OPERATION_STATE_SUCCEEDED
        assert (await client.routing.get_queue("jobs")).ready_messages == 20
        assert [one.record.value for one in await pull(client, "jobs", "queue", 20)] == JOBS[10:]
        await restore(client, tmp_path, {"failed": "copy"})
        assert await values(client, "copy") == JOBS


@pytest.mark.exhaustive
async def test_dead_letters_that_old_nodes_stored_in_part_are_completed_once(old_cluster):
    async with old_cluster as cluster, await connect(cluster.servers) as client:
        await declare(client, "failures", "failed")
        await client.routing.declare_queue("jobs", dead_letter_exchange="failures")
        await client.admin.create_topic("fragile", replication_factor=1)
        await client.admin.create_subscription("fragile", "queue", kind="queue")
        await client.routing.bind("failures", queue="fragile")
        (partition,) = (await client.admin.describe_topic("fragile")).partitions
        await cluster.stop_node(partition.replicas[0].node_id)
        await reject(client, "jobs", JOBS)
        await until_stored(client, "failed", 1)

        for node in cluster.nodes.values():
            node.kill()
            node.environment.clear()
        await cluster.start()
        await until_none(lambda: outdated(cluster, client))
        await reject(client, "jobs", [b"after the upgrade"])
        await until_settled(client, "jobs")
        for queue in ("failed", "fragile"):
            assert await values(client, queue) == [*JOBS, b"after the upgrade"]
