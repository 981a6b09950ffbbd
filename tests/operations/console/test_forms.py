"""Forms change only what was edited, and actions do what they announce."""

import asyncio

import aio_pika
import pytest
from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

cluster = cluster_fixture(1, http=True, amqp=True, scope="module")


async def test_a_form_keeps_what_others_have_changed(console, client):
    console.expect_error("status of 409")
    await client.routing.declare_queue("mail")
    for _ in range(3):
        await client.routing.publish("", b"letter", routing_key="mail")
    await client.policies.set_policy("bounds", "^mail$", length_max=10)
    await console.open("policies")
    await console.press("Edit", console.row("Policies", "bounds"))
    await console.submit("Save", {"Maximum length": "1"})
    await expect(console.dialog).to_contain_text("mail: 2 messages deleted")
    await console.press("Cancel", console.dialog)
    await expect(console.dialog.get_by_label("Maximum length")).to_have_value("1")
    await console.submit("Save")
    await client.policies.set_policy("bounds", "^mail$", length_max=10, delivery_limit=7)
    await console.submit("Apply", {"Type bounds to confirm": "bounds"})
    (policy,) = await client.policies.list_policies()
    assert (policy.settings.length_max, policy.settings.delivery_limit) == (1, 7)

    await console.press("Edit", console.row("Policies", "bounds"))
    await client.policies.delete_policy("bounds")
    await console.submit("Save", {"Priority": "3"}, refusal="has been deleted")
    assert not await client.policies.list_policies()

    await client.admin.create_topic("tasks")
    await client.admin.create_subscription("tasks", "work", kind="queue")
    await console.open("subscriptions/tasks/work")
    await console.press("Edit")
    await client.admin.alter_subscription("tasks", "work", single_active_consumer=True)
    await console.submit("Save", {"First retry delay": "5 s"})
    config = (await client.admin.describe_subscription("tasks", "work")).subscription.config
    assert (config.retry_delay_ms, config.single_active_consumer) == (5_000, True)

    await client.mqtt.set_mapping("tills/#", topic="tasks", direction="in")
    await console.open("mqtt/mappings")
    await console.press("Create mapping")
    fields = {"Topic filter": "tills/#", "Name of the target": "tasks"}
    await console.submit("Create mapping", fields, refusal="is mapped to this target already")


async def test_a_queue_is_edited_and_errors_name_their_fields(console, cluster, client):
    console.expect_error("status of 400")
    async with await aio_pika.connect(cluster.nodes[1].amqp_url) as connection:
        channel = await connection.channel()
        await channel.declare_queue("jobs", durable=True, arguments={"x-message-ttl": 3_600_000})
        overflow = await channel.declare_queue("overflow", durable=True)
        await console.open("queues/default/jobs")
        await console.press("Edit")
        await expect(console.dialog.get_by_label("Message TTL")).to_have_value("1 h")
        await console.dialog.get_by_text("More settings").click()
        refusal = "Delivery limit: must be from 0 to 9,999."
        await console.submit("Save", {"Delivery limit": "10000"}, refusal=refusal)
        refusal = "Lease time: must be from 1 s to 12 h, or 0."
        await console.submit("Save", {"Delivery limit": "", "Lease time": "5 ms"}, refusal=refusal)
        fields = {"Lease time": "0", "Maximum length": "1", "Dead-letter routing key": "overflow"}
        await console.submit("Save", fields)
        for body in (b"first", b"second"):
            await channel.default_exchange.publish(aio_pika.Message(body), "jobs")
        async with overflow.iterator() as letters:
            assert (await anext(letters)).body == b"first"
    assert (await client.routing.get_queue("jobs")).config.message_ttl_ms == 3_600_000

    await console.open("topics")
    await console.press("Create topic")
    fields = {"Name": "tiny", "Retention size": "5 B"}
    await console.submit("Create", fields, refusal="Retention size: must be at least 1 MiB, or 0.")


async def test_disconnected_and_rejected_messages_are_where_the_pages_say(console, cluster, client):
    url = cluster.nodes[1].amqp_url
    await client.policies.set_policy("park", "^work$", dead_letter_exchange="failures")
    stuck = await aio_pika.connect(url)
    closed = asyncio.Event()
    stuck.close_callbacks.add(lambda *_: closed.set())
    channel = await stuck.channel()
    await channel.declare_exchange("failures", "fanout", durable=True)
    await (await channel.declare_queue("parked", durable=True)).bind("failures")
    work = await channel.declare_queue("work", durable=True)
    for number in range(5):
        await channel.default_exchange.publish(aio_pika.Message(b"%d" % number), "work")
    held = asyncio.Queue()
    await work.consume(held.put)
    for _ in range(5):
        await held.get()
    await console.open("queues/default/work/consumers")
    await console.press("Disconnect")
    await console.submit("Disconnect")
    await console.shows("released 5 records")
    await closed.wait()

    async with await aio_pika.connect(url) as connection:
        channel = await connection.channel()
        await (await channel.get_queue("work")).consume(held.put)
        messages = [await held.get() for _ in range(5)]
        leases = await client.admin.list_leases("work", "queue")
        assert {span.failed_attempts for lease in leases for span in lease.ranges} == {0}
        await channel.default_exchange.publish(aio_pika.Message(b"ordinary"), "parked")
        for message in messages:
            await message.reject()
        await console.open("dead-letters")
        await expect(console.row("Dead-letter topics", "parked")).to_contain_text("work5")
        await channel.default_exchange.publish(aio_pika.Message(b"ordinary"), "parked")
    await client.policies.delete_policy("park")
    await client.routing.delete_exchange("failures")
    await console.open("queues/default/parked")
    await console.follow("Dead letters", console.main)
    await expect(console.row("Reasons", "rejected")).to_contain_text("5")


async def test_an_edited_stream_keeps_its_declaration(console, cluster, client):
    arguments = {"x-queue-type": "stream", "x-max-age": "252h"}
    async with await aio_pika.connect(cluster.nodes[1].amqp_url) as connection:
        channel = await connection.channel()
        await channel.declare_queue("history", durable=True, arguments=arguments)
        await console.open("queues/default/history")
        await console.press("Edit")
        await expect(console.dialog.get_by_label("Keep messages for")).to_have_value("252 h")
        await client.admin.alter_topic("history", retention_bytes=2**30)
        await console.submit("Save", {"Keep messages for": "3 d"})
        await channel.declare_queue("history", durable=True, arguments=arguments)
    config = (await client.admin.describe_topic("history")).topic.config
    assert (config.retention_ms, config.retention_bytes) == (3 * 86_400_000, 2**30)


async def test_a_queue_gets_partitions_and_a_refused_edit_changes_nothing(console, client):
    console.expect_error("status of 4")
    await client.routing.declare_queue("wide")
    await console.open("queues/default/wide")
    await console.press("Edit")
    await console.dialog.get_by_text("More settings").click()
    fields = {"Message TTL": "1 h", "Replicas": "7"}
    await console.submit("Save", fields, refusal="7 replicas")
    await console.submit("Save", {"Message TTL": "", "Replicas": "1", "Partitions": "3"})
    assert (await client.admin.describe_topic("wide")).topic.config.partitions == 3
    assert not (await client.routing.get_queue("wide")).config.HasField("message_ttl_ms")
