"""Tests the holding queues, in which the delayed messages of topics wait."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import quorumq
from node.base.records.deaths import DEATHS_HEADER
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import Problem
from quorumq.v1.queues_pb2 import QueueConfig
from tests.integration import backups
from tests.simulation.destinations.harness import DLQ, fails, with_destinations
from tests.simulation.destinations.test_scheduled_messages import MANAGEMENT
from tests.simulation.destinations.test_transacted_schedules import stored_count
from tests.simulation.destinations.users import with_users
from tests.simulation.health import resource_warnings
from tests.simulation.whole.environment import repeatable_process

SOON = {"AMQ_SCHEDULED_DELAY": 4_000}


def native(cluster):
    servers = [node.client_endpoint for node in cluster.nodes.values()]
    return quorumq.connect(servers, channels=cluster.clients.channel)


async def waiting(cluster, topic="t"):
    return (await cluster.queue(f"{topic}__delayed")).delayed_messages


async def jobs(jms, action, **fields):
    await jms.send(MANAGEMENT, None, properties={"AMQ_SCHEDULER_ACTION": action}, **fields)


@pytest.mark.longer
@with_destinations
async def test_the_message_reaches_exactly_those_who_are_subscribed_when_it_is_due(cluster):
    jms, topic, body = await cluster.named("app"), "topic://VirtualTopic.t", "x" * 100_000
    early, queues = await jms.subscribe(topic), await jms.subscribe(">")
    fields = {"group_id": "g", "priority": 7, "may_be_repeated": True, "message_id": "ID:a:1"}
    for _ in range(2):
        await jms.send(topic, body, properties={**SOON, "size": 3}, **fields)
    assert (await waiting(cluster, "VirtualTopic.t"), stored_count(cluster)) == (1, 0)
    consumers = [
        await jms.subscribe(topic),
        await jms.subscribe("topic://>"),
        await jms.subscribe(topic, durable_name="plain", selector="size = 3"),
        await jms.subscribe("topic://VirtualTopic.*", durable_name="pattern"),
    ]
    early.subscription.close()
    assert await queues.bodies(0) == []
    assert not any(one.received for one in consumers)
    for consumer in consumers:
        message = (await consumer.take())[0].message
        assert (str(message.destination), message.original_destination) == (topic, None)
        assert (message.body.decode(), message.group_id, message.priority) == (body, "g", 7)
        assert message.properties == {"size": 3, "scheduledJobId": "ID:a:1"}
    consumers.append(await jms.subscribe(topic, durable_name="late"))
    await asyncio.sleep(2)
    assert not any(one.received for one in (early, queues, *consumers))
    assert await waiting(cluster, "VirtualTopic.t") == 0
    async with native(cluster) as client:
        assert await backups.values(client, "VirtualTopic.t") == [body.encode()]
        (node,) = (await client.admin.get_statistics()).nodes
        assert node.counters["length_limit_dropped_records"] == 0


@pytest.mark.longer
@with_destinations
async def test_health_does_not_warn_of_the_exchange_of_a_holding_queue(cluster):
    await cluster.jms().send("topic://t", "x", properties=SOON)
    async with native(cluster) as client:
        assert await resource_warnings(client) == []
        await asyncio.sleep(6)
        assert await resource_warnings(client) == []
        config = QueueConfig(dead_letter_exchange="amq.delayed")
        await client.routing.declare_queue("ordinary__delayed", config=config)
        await asyncio.sleep(2)
        (warning,) = await resource_warnings(client)
        assert "default/ordinary__delayed does not exist" in warning


@with_destinations
async def test_only_a_committed_message_is_delivered_and_its_lifetime_begins_when_due(cluster):
    jms, now_ms = cluster.jms(), cluster.now_ms()
    await jms.client.prepare_producer(parse_destination("Consumer.A.VirtualTopic.t"))
    times = {"timestamp_ms": now_ms, "expires_at_ms": now_ms + 3_000}
    for name in ("kept", "undone"):
        jms.client.begin(name)
        await jms.send(
            "topic://VirtualTopic.t", name, name, properties=SOON, transaction=name, **times
        )
    await jms.client.commit("kept")
    jms.client.rollback("undone")
    await asyncio.sleep(5)
    assert (await cluster.queue("Consumer.A.VirtualTopic.t")).ready_messages == 2
    assert await (await jms.subscribe(DLQ)).bodies(2) == ["kept", "kept"]


@with_destinations
async def test_waiting_messages_are_listed_and_removed_and_go_with_their_topic(cluster):
    jms, name = cluster.jms(), "topic://" + "long@" * 20
    reports = await jms.subscribe("reports")
    await jms.send(name, "a", "b", properties=SOON)
    await jobs(jms, "BROWSE", reply_to=parse_destination("reports"))
    first, second = (one.message for one in await reports.take(2))
    assert str(first.original_destination) == str(second.original_destination) == name
    removal = {
        "AMQ_SCHEDULER_ACTION": "REMOVE",
        "scheduledJobId": first.properties["scheduledJobId"],
    }
    await jms.send(MANAGEMENT, None, properties=removal)
    assert await (await jms.subscribe(name)).bodies(1) == ["b"]
    before = cluster.topic_names()
    for name in ("topic://t", "topic://" + "t" * 200):
        await jms.send(name, "deleted", properties=SOON)
        assert len(cluster.topic_names()) == len(before) + 2
        await jms.client.delete_destination(parse_destination(name))
        assert cluster.topic_names() == before


@with_destinations
async def test_the_limits_of_the_topic_apply_and_a_full_queue_makes_the_message_wait(cluster):
    jms = cluster.jms()
    async with native(cluster) as client:
        await client.admin.create_topic("small", record_bytes_max=1_000)
        with fails(Problem.INVALID_MESSAGE, "1000"):
            await jms.send("topic://small", "x" * 1_000, properties=SOON)
        await client.admin.create_topic("t", retention_ms=60_000)
        await client.routing.declare_queue("refused")
        limit = {"length_max": 1, "overflow": "reject-publish-dlx", "dead_letter_exchange": ""}
        await client.routing.declare_queue("t", dead_letter_routing_key="refused", **limit)
        await jms.send("topic://t", "a", "b", properties={**SOON, DEATHS_HEADER: b"forged"})
        await asyncio.sleep(6)
        taken = await (await jms.subscribe("t")).take(2)
        assert [one.message.body for one in taken] == [b"a", b"b"]
        assert not any(DEATHS_HEADER in one.message.properties for one in taken)
        assert (await cluster.queue("refused")).ready_messages == 0


@with_destinations
async def test_policies_leave_a_holding_queue_out(cluster):
    jms = cluster.jms()
    consumer = await jms.subscribe("topic://t")
    async with native(cluster) as client:
        await client.policies.set_policy("all", "delayed", idle_expiry_ms=5_000)
    await jms.send("not_delayed", "x")
    await jms.send("topic://t", "later", properties={"AMQ_SCHEDULED_DELAY": 20_000})
    assert await consumer.bodies(1) == ["later"]
    assert "default/not_delayed" not in cluster.topic_names()


@with_destinations
async def test_a_topic_without_a_holding_queue_uses_a_schedule(cluster):
    jms = cluster.jms()
    consumer = await jms.subscribe("topic://t")
    await jms.send("t__delayed", "own")
    await jms.send("topic://t", "later", properties=SOON)
    assert stored_count(cluster) == 1
    assert await consumer.bodies(1) == ["later"]
    await jms.client.delete_destination(parse_destination("topic://t"))
    assert "default/t__delayed" in cluster.topic_names()


def test_the_rights_on_a_holding_queue_are_those_on_its_topic():
    async def scenario(users):
        owner = await users.jms("owner", "admin default/t", "admin default/reports")
        await owner.client.prepare_producer(parse_destination("topic://t"))
        sender = await users.jms("sender", "produce default/t")
        neighbour = await users.jms("neighbour", "admin default/t_*")
        with fails(Problem.SECURITY):
            await neighbour.send("topic://t", "x", properties=SOON)
        assert "default/t__delayed" not in users.cluster.topic_names()
        await sender.send("topic://t", "secret", properties={"AMQ_SCHEDULED_DELAY": 600_000})
        for user in (sender, neighbour):
            with fails(Problem.SECURITY):
                await user.subscribe("t__delayed", is_browser=True)
            with fails(Problem.SECURITY):
                await user.send("t__delayed", "x")
            await jobs(user, "REMOVEALL")
        reports = await owner.subscribe("reports")
        await jobs(owner, "BROWSE", reply_to=parse_destination("reports"))
        assert await reports.bodies(1) == ["secret"]
        await jobs(owner, "REMOVEALL")
        await jobs(owner, "BROWSE", reply_to=parse_destination("reports"))
        assert await reports.bodies(0) == []

    with_users.run(scenario)


@pytest.mark.longer
@with_destinations
async def test_a_single_topic_is_restored_with_its_waiting_messages(cluster):
    jms = cluster.jms()
    await jms.send("topic://t", "later", properties={"AMQ_SCHEDULED_DELAY": 20_000})
    with TemporaryDirectory() as folder, repeatable_process(1):
        async with native(cluster) as client:
            await backups.create(client, Path(folder))
            await client.admin.delete_topic("t")
            await backups.restore(client, Path(folder), {"t": "copy"})
            assert cluster.topic_names() == ["default/copy"]
            await backups.restore(client, Path(folder), {"t": "t"})
    assert await waiting(cluster) == 1
    assert await (await jms.subscribe("topic://>")).bodies(1) == ["later"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 7))
@with_destinations(nodes=3)
async def test_each_message_arrives_once_although_nodes_crash_and_partitions_are_added(
    cluster, *, seed
):
    jms, bodies = cluster.jms(), [f"{number:03}" for number in range(60)]
    for number, body in enumerate(bodies):
        delay = {"AMQ_SCHEDULED_DELAY": 3_000 + 100 * number}
        await jms.send("topic://t", body, properties=delay, group_id=f"g{number % 7}")
    async with native(cluster) as client:
        growing = asyncio.ensure_future(client.admin.alter_topic("t", partitions=3))
        await asyncio.sleep(2 + 0.045 * seed)
        for node in cluster.nodes.values():
            await node.crash()
            await asyncio.sleep(1.5)
            node.start()
            await asyncio.sleep(1.013)
        await growing
        await asyncio.sleep(15)
        assert sorted(await backups.values(client, "t")) == [one.encode() for one in bodies]
