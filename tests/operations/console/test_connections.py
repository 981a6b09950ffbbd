"""An operator finds and closes the clients of each protocol, on three real nodes."""

from __future__ import annotations

import asyncio
import json
import re
from urllib.parse import quote

import aio_pika
import aiohttp
import grpc.aio
import pytest
from confluent_kafka import Consumer, Producer
from playwright.async_api import expect

from quorumq.errors import NotFound
from quorumq.v1 import messaging_pb2, messaging_pb2_grpc
from tests.integration.command import quorumq
from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

QUEUE = "mail:outbound"
MARKUP = "<b>mailer</b>"


cluster = cluster_fixture(http=True, amqp=True, kafka=True, sqs=True, scope="module")


async def consumer_of(client, *, held=0, **filters):
    """Waits for a consumer that holds this many messages."""
    async with asyncio.timeout(60):
        while True:
            for one in (await client.admin.list_consumers(**filters)).consumers:
                if one.held_messages == held:
                    return one
            await asyncio.sleep(0.05)


async def amqp_consumer(node, name, on_message):
    connection = await aio_pika.connect(node.amqp_url, client_properties={"connection_name": name})
    channel = await connection.channel()
    await channel.set_qos(prefetch_count=5)
    queue = await channel.declare_queue(QUEUE, durable=True)
    await queue.consume(on_message, consumer_tag=f"{name}-1")
    return connection, channel


async def test_a_stuck_amqp_consumer_is_found_by_its_address_and_closed(console, cluster, client):
    held, completed = asyncio.Queue(), asyncio.Queue()

    async def complete(message):
        await message.ack()
        completed.put_nowait(message.body)

    stuck, channel = await amqp_consumer(cluster.nodes[2], MARKUP, held.put)
    why = asyncio.get_running_loop().create_future()
    stuck.close_callbacks.add(lambda _, error: why.done() or why.set_result(error))
    for number in range(5):
        await channel.default_exchange.publish(aio_pika.Message(b"%d" % number), QUEUE)
    bodies = {(await held.get()).body for _ in range(5)}
    healthy, _ = await amqp_consumer(cluster.nodes[2], "healthy", complete)
    async with healthy:
        listed = (await consumer_of(client, held=5, queue=QUEUE)).connection
        assert "window of 5 " in listed.wait_reason
        address = f"{listed.host}:{listed.port}"
        for command in (["queue", "describe", QUEUE], ["session", "list", QUEUE]):
            shown = (await quorumq(cluster, *command)).out
            assert re.search(rf"{MARKUP}-1 +push +{QUEUE} +5 +5 +{listed.connection_id}", shown)
            assert re.search(rf"healthy-1 +push +{QUEUE} +5 +0 ", shown)

        await console.open(f"queues/default/{quote(QUEUE)}/consumers")
        await expect(console.row("Consumers", "healthy-1")).to_be_visible()
        await expect(console.row("Consumers", f"{MARKUP}-1")).to_contain_text(address)
        await console.photograph("queue-consumers")
        await console.follow("Connections", console.page.get_by_role("navigation", name="Main"))
        await expect(console.row("Connections", "healthy")).to_contain_text(QUEUE)
        await console.photograph("connections")
        await console.main.get_by_label("Address, network or name").fill(address)
        await console.press("Search")
        await expect(console.row("Connections", "healthy")).to_have_count(0)
        await console.follow(address)
        await expect(console.row("Consumers", f"{MARKUP}-1")).to_contain_text(QUEUE)
        await expect(console.main).to_contain_text(listed.wait_reason)
        await console.photograph("connection")
        await console.press("Close connection")
        await console.photograph("close-connection")
        assert completed.empty()
        console.expect_error("404.*DescribeConnection")
        await console.submit("Close connection", {"Reason": "it hangs"})
        await console.shows("Closed the connection and returned 5 messages.")

        assert {await completed.get() for _ in range(5)} == bodies
        assert "closed by an operator: it hangs" in str(await why)
        await expect(console.row("Connections", "healthy")).to_be_visible()
        await expect(console.row("Connections", MARKUP)).to_have_count(0)


async def test_a_grpc_consumer_is_told_why_and_loses_its_socket(cluster, client):
    await client.admin.create_topic("renders")
    await client.admin.create_subscription("renders", "workers", kind="queue")
    for _ in range(3):
        await client.send("renders", b"frame")
    assert 3 in [
        c.totals.published_messages for c in (await client.admin.list_connections()).connections
    ]
    own_socket = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(cluster.nodes[3].client_endpoint, own_socket) as channel:
        call = messaging_pb2_grpc.MessagingServiceStub(channel).Consume()
        opened = {"topic": "renders", "subscription": "workers", "consumer_name": "renderer"}
        await call.write(messaging_pb2.ConsumeRequest(open={**opened, "window_records": 10}))
        consumer = await consumer_of(client, held=3, topic="renders", subscription="workers")
        found = consumer.connection
        assert (consumer.prefetch, found.client_name, found.protocol) == (10, "renderer", "grpc")
        assert found.client_library.startswith("grpc-python")
        described = await quorumq(cluster, "connection", "describe", found.connection_id)
        assert re.search(r"renderer +push +default/renders: workers +10 +3", described.out)

        closing = "connection", "close", found.connection_id, "--reason", "it hangs", "--yes"
        assert (await quorumq(cluster, *closing, "-o", "json")).json[0]["held_messages"] == 3
        with pytest.raises(grpc.aio.AioRpcError, match="closed by an operator: it hangs"):
            _ = [event async for event in call]
        assert not await client.admin.list_leases("renders", "workers")
        with pytest.raises(NotFound):
            await client.admin.describe_connection(found.connection_id)


@pytest.mark.parametrize("protocol", ["http", "sqs"])
async def test_closing_a_poller_returns_what_it_has_not_settled(cluster, client, protocol):
    name, node = f"polled-by-{protocol}", cluster.nodes[1]
    await client.routing.declare_queue(name)
    for _ in range(2):
        await client.send(name, b"job")
    async with aiohttp.ClientSession(headers={"User-Agent": "poller/1"}) as session:

        async def receive():
            if protocol == "http":
                url = f"{node.http_url}/api/v1/topics/{name}/subscriptions/queue/pull"
                body = {"max_records": 1, "wait_ms": 20_000, "lease_ms": 600_000}
                async with session.post(url, json=body) as response:
                    return (await response.json())["records"][0]["receipt"]
            body = {
                "QueueUrl": f"/123456789012/{name}",
                "VisibilityTimeout": 600,
                "WaitTimeSeconds": 20,
            }
            headers = {
                "X-Amz-Target": "AmazonSQS.ReceiveMessage",
                "Content-Type": "application/x-amz-json-1.0",
            }
            async with session.post(
                node.sqs_url, data=json.dumps(body), headers=headers
            ) as response:
                return json.loads(await response.read())["Messages"][0]["ReceiptHandle"]

        first, _ = await receive(), await receive()
        await consumer_of(client, held=2, queue=name)
        settlement = {"receipts": [first], "action": "ack"}
        async with session.post(
            f"{cluster.nodes[2].http_url}/api/v1/settle", json=settlement
        ) as done:
            assert done.status == 200
        found = (await consumer_of(client, held=1, queue=name)).connection
        assert (found.protocol, found.client_library) == (protocol, "poller/1")
        assert found.totals.delivered_messages == 2

        assert (await client.admin.close_connection(found.connection_id)).held_messages == 1
        assert not await client.admin.list_leases(name, "queue")
        assert (await client.routing.get_queue(name)).ready_messages == 1


async def test_a_kafka_member_is_removed_with_its_connection(cluster, client):
    await client.admin.create_topic("clicks")
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "client.id": "tracker"}
    producer = Producer(settings)
    producer.produce("clicks", b"click")
    assert await asyncio.to_thread(producer.flush, 60) == 0
    member = Consumer({**settings, "group.id": "a@b", "auto.offset.reset": "earliest"})
    try:
        member.subscribe(["clicks"])
        assert (await asyncio.to_thread(member.poll, 60)).value() == b"click"
        listed = await quorumq(cluster, "connection", "list", "--protocol", "kafka", "-o", "json")
        for count in ("published_messages", "delivered_messages"):
            assert sum(one["totals"][count] for one in listed.json) == 1
        assert {name for one in listed.json for name in one["sources"]} == {"a@b", "clicks"}
        found = await consumer_of(client, group="a@b")
        assert found.connection.client_name == "tracker"
        assert found.connection.client_library.startswith("confluent-kafka-python")
        assert await consumer_of(client, topic="clicks", subscription=found.subscription)

        await client.admin.close_connection(found.connection.connection_id)
        sessions = await client.admin.list_sessions("clicks", found.subscription)
        assert found.session_id not in [one.session_id for one in sessions]

        while not (sessions := await client.admin.list_sessions("clicks", found.subscription)):
            await asyncio.to_thread(member.poll, 0.2)
        rejoined = (await consumer_of(client, group="a@b")).connection
        await client.admin.kick_session("clicks", found.subscription, sessions[0].session_id)
        with pytest.raises(NotFound):
            await client.admin.describe_connection(rejoined.connection_id)
    finally:
        await asyncio.to_thread(member.close)
