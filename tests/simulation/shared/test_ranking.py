"""Checks lists that are ranked by size, backlog and rate, among few and many shared topics."""

import asyncio
from collections import Counter

import pytest

from node.api.admin import ranking
from node.cli.activity import top
from node.delivery.subscriptions.readings import InstanceReader
from node.store.metadata import survey
from node.store.shared import largest
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import queues_pb2
from quorumq.v1.queues_pb2 import LIST_ORDER_BACKLOG, LIST_ORDER_RATE, LIST_ORDER_SIZE
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import with_api
from tests.simulation.api.secured import batch, refused, root, secured
from tests.simulation.health import resource_warnings
from tests.simulation.shared.harness import restart_all, until_parked


async def highest(client, order, **search):
    (topic,) = await client.admin.list_topics(order=order, limit=1, **search)
    (row,) = await client.admin.list_subscriptions(order=order, limit=1, **search)
    queue, *_ = await client.routing.list_queues(order=order, **search)
    assert topic.name == row.topic == queue.topic
    return queue.name


@pytest.mark.longer
@pytest.mark.parametrize("is_crowded", [False, True])
def test_each_order_finds_its_queue(is_crowded, monkeypatch):
    monkeypatch.setattr(ranking, "PAGE_SIZE_MAX", 1)
    monkeypatch.setattr(top, "TOPICS_MAX", 1)
    if is_crowded:
        monkeypatch.setattr(survey, "SURVEYED_MAX", 2)
        monkeypatch.setattr(largest, "LARGEST_MAX", 1)

    async def scenario(cluster):
        async with await ClusterBackend(cluster).connect() as client:
            contents = {"a": [], "busy": [], "large": [bytes(50_000)], "long": [b"x"] * 9, "z": []}
            for name, values in contents.items():
                await client.routing.declare_queue(name, placement="shared")
                for value in values:
                    await client.send(name, value)
            await until_parked(cluster)
            await restart_all(cluster)
            assert await highest(client, LIST_ORDER_SIZE) == "large"
            assert await highest(client, LIST_ORDER_BACKLOG) == "long"
            assert await highest(client, LIST_ORDER_SIZE, name_contains="z") == "z"

            async def produce():
                for _ in range(8):
                    await client.send("busy", b"x")
                    await asyncio.sleep(0.7)

            await asyncio.sleep(100)
            producing = asyncio.ensure_future(produce())
            await asyncio.sleep(0.5)
            assert await highest(client, LIST_ORDER_RATE) == "busy"
            assert await top.busiest_topics(client) == ["default/busy"]
            await producing
            await client.routing.delete_queue("long")
            await until_parked(cluster)
            await asyncio.sleep(2)
            assert await highest(client, LIST_ORDER_BACKLOG) == "busy"

    with_api.run(scenario, nodes=1)


@pytest.mark.longer
@secured
async def test_a_ranked_list_has_only_what_the_caller_may_describe(s):
    for name, size in ("shop/a", 10), ("shop/b", 1_000), ("secret/c", 9_000):
        await s.topic(name)
        await s.api.publish(batch(name, size=size), root())
    user = await s.user("ann", "describe shop/*")
    found = await s.api.admin.list_topics(pb.ListTopicsRequest(order=LIST_ORDER_SIZE), user())
    assert [one.name for one in found.topics] == ["shop/b", "shop/a", "shop/jobs"]
    with refused("BAD_REQUEST", "order"):
        await s.api.admin.list_topics(pb.ListTopicsRequest(order=9), user())


@with_api(nodes=1)
async def test_health_names_the_queues_that_lack_their_dead_letter_target(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        for name in ("jobs", "failed"):
            await client.admin.create_topic(name)
        await client.admin.create_subscription(
            "jobs", "q", kind="queue", dead_letter_topic="failed"
        )
        config = queues_pb2.QueueConfig(dead_letter_exchange="amq.direct")
        await client.routing.declare_queue("fine", config=config)
        assert await resource_warnings(client) == []
        await client.admin.delete_topic("failed")
        config = queues_pb2.QueueConfig(dead_letter_exchange="gone")
        await client.routing.declare_queue("mail", config=config)
        await asyncio.sleep(2)
        of_topic, of_exchange = await resource_warnings(client)
        assert "topic default/failed of subscription q of default/jobs" in of_topic
        assert "exchange of queue default/mail" in of_exchange
        await client.policies.set_policy(
            "keep",
            pattern="^fine$",
            message_ttl_ms=1,
            overflow="reject-publish",
            dead_letter_strategy="at-least-once",
            allow_data_loss=True,
        )
        await client.send("fine", b"job")
        await asyncio.sleep(5)
        of_route, *_ = await resource_warnings(client)
        assert "default/fine wait: exchange 'amq.direct' has no queue" in of_route
        assert "`quorumq dlq list default/fine --kept-by queue`" in of_route


@pytest.mark.longer
@with_api(nodes=1)
async def test_the_largest_backlog_is_first_before_a_new_leader_has_read_all_queues(
    cluster, *, monkeypatch
):
    async def read_two(self, topic, within):
        """Stands for a deadline that passes after two queues have been read from disk."""
        unread = topic.group_ids[0] not in self._known
        reads[within] += unread
        return None if unread and reads[within] > 2 else await read_parked(self, topic, within)

    async with await ClusterBackend(cluster).connect() as client:
        for number in range(1, 31):
            await client.routing.declare_queue(f"q{number:02}", placement="shared")
            async with client.producer(f"q{number:02}") as producer:
                for _ in range(number):
                    producer.send(b"x")
        await until_parked(cluster)
        await restart_all(cluster)
        reads, read_parked = Counter(), InstanceReader.read_parked
        monkeypatch.setattr(InstanceReader, "read_parked", read_two)
        listed = await client.routing.list_queues(order=LIST_ORDER_BACKLOG)
        assert [one.name for one in listed] == [f"q{number:02}" for number in range(30, 0, -1)]
        (figures,) = (await client.admin.get_statistics("q25")).subscriptions
        assert (figures.backlog_records, figures.is_partial) == (25, False)
