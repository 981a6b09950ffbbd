"""What the Java library does in its own way: shutdown hooks, interrupts and the stubs' channel."""

import asyncio
import json
import signal

import pytest
import pytest_asyncio

from clients.conformance.driver import AdapterFailed, running_adapter
from tests.languages.quick_start import succeeds
from tests.languages.runners import (
    create_queue,
    end_job,
    handler,
    next_job,
    order,
    send_value,
    serving,
    stored,
)
from tests.languages.steps import SUBSCRIPTION, Library, background, fails, until_queue_has
from tests.tidy.source import ROOT

pytestmark = pytest.mark.language("java")

REQUEST = {"reply-to": "replies", "correlation-id": "a"}


@pytest_asyncio.fixture(loop_scope="session")
async def java(library_of, cluster):
    return await library_of("java", cluster.servers)


async def test_sigterm_waits_for_a_handler_that_still_sends(cluster, observer):
    await observer.admin.create_topic("paid")
    await create_queue(observer, "orders")
    async with running_adapter("java") as adapter:
        library = Library(adapter, cluster.servers, "orders")
        for cents in range(3):
            await send_value(library, order(cents))
        runner = await library.client.open("runner", handlers=[handler("orders")])
        running = asyncio.ensure_future(runner.call("run"))
        job = await next_job(runner)

        adapter.process.terminate()
        await until_queue_has(observer, "orders", leased_records=1, backlog_records=2)
        forward = {"topic": "paid", "value": order(9)}
        # The JVM may end before the adapter has answered these commands.
        ending = end_job(runner, job, forward=forward)
        for outcome in await asyncio.gather(ending, running, return_exceptions=True):
            assert not isinstance(outcome, Exception) or isinstance(outcome, AdapterFailed)
        assert await adapter.process.wait() == 128 + signal.SIGTERM
    assert [json.loads(one.value)["cents"] for one in await stored(observer, "paid")] == [9]
    await until_queue_has(observer, "orders", ack_floor=1, leased_records=0, backlog_records=2)


async def test_the_interrupt_at_a_shutdown_is_not_sent_as_a_reply(java, observer):
    await observer.admin.create_topic("replies")
    await create_queue(observer, java.topic)
    await observer.send(java.topic, "question", headers=REQUEST)
    answering = handler(java.topic, "text", replies=True)
    async with serving(java, answering, shutdown_timeout_ms=1) as runner:
        await next_job(runner)
    (pulled,) = await observer.pull(java.topic, SUBSCRIPTION, wait_ms=10_000)
    assert pulled.failed_attempts == 0
    assert not await stored(observer, "replies")


async def test_a_reply_that_is_too_large_becomes_an_error(java, observer):
    await observer.admin.create_topic("replies", record_bytes_max=2_000)
    await create_queue(observer, java.topic)
    async with serving(java, handler(java.topic, replies=True)) as runner:
        asking = java.client.call(
            "request", topic=java.topic, reply_topic="replies", value=order(), reply_type="order"
        )
        async with background(asking) as reply:
            await end_job(runner, await next_job(runner), reply=order(name="x" * 3_000))
            with fails("HandlerFailed") as caught:
                await reply
    assert "RECORD_TOO_LARGE" in caught.value.fields["message"]
    await until_queue_has(observer, java.topic, ack_floor=1)


async def test_a_single_send_learns_the_limits_of_a_replaced_topic(java, observer):
    await observer.admin.create_topic(java.topic, record_bytes_max=2_000)
    await send_value(java, order())
    await observer.admin.delete_topic(java.topic)
    await observer.admin.create_topic(java.topic)
    assert (await send_value(java, order(name="x" * 3_000)))["offset"] == 0


async def test_publishing_has_a_span(java, observer):
    await observer.routing.declare_queue(java.topic)
    client = await java.connect(telemetry=True)
    await client.call("routing.publish", exchange="", record={"subject": java.topic})
    (span,) = (await client.call("telemetry"))["spans"]
    (record,) = await stored(observer, (await observer.routing.get_queue(java.topic)).topic)
    assert span["name"] == f"send {java.topic}"
    assert span["span_id"] in record.header_map["traceparent"]


@pytest.mark.longer
async def test_a_stub_leaves_a_node_that_has_died(java, cluster):
    client = await java.connect(servers=cluster.servers.split(",")[0])
    await client.call("who_am_i")
    cluster.kill(1)
    await client.call("who_am_i")


async def test_a_queue_is_created_with_the_default_start(cluster, observer, tmp_path):
    """The adapter has no command for this shorthand."""
    (tmp_path / "Create.java").write_text("""
        void main() {
          try (var client = io.quorumq.client.QuorumqClient.connect()) {
            client.admin().createTopic("jobs");
            client.admin().createQueue("jobs", "workers");
          }
        }
    """)
    java = ["java", "-XX:TieredStopAtLevel=1", f"@{ROOT}/clients/java/build/arguments"]
    await succeeds([*java, "Create.java"], tmp_path, QUORUMQ_SERVERS=cluster.servers)
    assert [one.name for one in await observer.admin.list_subscriptions("jobs")] == ["workers"]
