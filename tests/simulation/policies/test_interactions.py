"""Tests policies together with the queues and the names that the broker provides by itself."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.store.metadata.topics.names import escape
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.messaging_pb2 import PullRequest
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.letters import create
from tests.simulation.destinations.harness import with_destinations
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.policies.harness import effective, set_policy

TO_DEAD = {"dead_letter_exchange": "", "dead_letter_routing_key": "dead"}


@with_api(nodes=1)
async def test_naming_a_subscription_does_not_change_its_policies(cluster):
    await create(cluster, "jobs", "workers")
    await set_policy(cluster, "^jobs$", is_operator=True, length_max=5)
    await set_policy(cluster, "workers", message_ttl_ms=1)
    before = await effective(cluster, topic="jobs", subscription="workers")
    await declared(cluster, "jobs::workers")
    assert await effective(cluster, queue="jobs::workers") == before


@pytest.mark.longer
@pytest.mark.parametrize(
    ("name", "other"),
    [("work", "other"), ("work", "jobs::work"), (escape("a::b"), "other"), ("w.esc", "other")],
)
def test_a_redrive_returns_a_letter_to_its_unnamed_subscription(name, other):
    async def scenario(cluster):
        await declared(cluster, "dead")
        await declared(cluster, other)
        await create(cluster, "jobs", name)
        await Declared(cluster, "jobs").publish(b"job")
        await set_policy(cluster, "^jobs$", length_max=0, **TO_DEAD)
        await asyncio.sleep(2)
        await set_policy(cluster, "^jobs$", **TO_DEAD)
        api = api_of(cluster)
        await api.admin.redrive(admin.RedriveRequest(dead_letter_topic="dead"), ANYONE)
        await asyncio.sleep(5)
        assert (await Declared(cluster, other).info()).ready_messages == 0
        request = PullRequest(topic="jobs", subscription=name, request_id="1", max_records=1)
        assert (await api.receive(request, ANYONE)).deliveries

    with_every_client.run(lambda clients: scenario(clients.cluster))


@pytest.mark.longer
@with_every_client
async def test_the_dead_letter_queue_of_jms_clients_does_not_expire(clients):
    queue = await creators.stomp(clients, "q")
    await set_policy(clients.cluster, "DLQ", idle_expiry_ms=5_000)
    await asyncio.sleep(20)
    await senders.native(clients, queue, "job")
    await set_policy(clients.cluster, "^q$", name="none", length_max=0)
    await asyncio.sleep(2)
    assert await Declared(clients.cluster, "ActiveMQ.DLQ").values() == [b"job"]


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_holding_queue_has_the_replicas_of_its_topic(cluster):
    def factors():
        catalog = cluster.nodes[1].broker.catalog
        names = ("default/t", "default/t__delayed")
        return [catalog.topic_by_name(name).replication_factor for name in names]

    await set_policy(cluster, name="queues", target="POLICY_TARGET_QUEUES", replication_factor=1)
    await set_policy(cluster, "^t$", replication_factor=2)
    await cluster.jms().send("topic://t", "later", properties={"AMQ_SCHEDULED_DELAY": 60_000})
    assert factors() == [2, 2]
    await set_policy(cluster, "^t$", replication_factor=3)
    await asyncio.sleep(10)
    assert factors() == [3, 3]


@pytest.mark.longer
@with_api(nodes=1)
async def test_the_own_expiry_of_a_subscription_keeps_its_topic(cluster):
    queue, api = await declared(cluster, "q"), api_of(cluster)
    config = {"idle_expiry_ms": 5_000}
    request = admin.AlterSubscriptionRequest(
        topic="q", name="queue", config=config, allow_data_loss=True
    )
    await api.admin.alter_subscription(request, ANYONE)
    await asyncio.sleep(30)
    assert not await queue.exists()
    assert cluster.nodes[1].broker.catalog.topic_by_name("default/q")


@with_every_client
async def test_a_deleted_exclusive_queue_leaves_no_retry_timer(clients):
    await set_policy(clients.cluster, retry_delay_ms=86_400_000)
    channel, loop = await clients.cluster.channel(), asyncio.get_running_loop()
    await channel.declare("q", exclusive=True)
    channel.publish("q", b"job")
    got, timers, call_later = await channel.get("q"), [], loop.call_later

    def recording(delay_s, *args, **options):
        timer = call_later(delay_s, *args, **options)
        timers.extend([timer] * (delay_s == 86_400))
        return timer

    loop.call_later = recording
    channel.send(m.BasicNack(delivery_tag=got.delivery_tag, requeue=True))
    await channel.call(m.QueueDelete(queue="q"))
    assert [timer.cancelled() for timer in timers] == [True]
