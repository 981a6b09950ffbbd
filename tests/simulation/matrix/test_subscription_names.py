"""Tests the name TOPIC::SUBSCRIPTION, which turns any queue subscription into a named queue."""

import pytest

from node.api.context import RequestContext
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.queues_pb2 import DeclareQueueRequest, DeleteQueueRequest
from tests.simulation.api.secured import TOPIC, secured
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import Queue
from tests.simulation.matrix.receivers import Amqp, Redis, Sqs
from tests.simulation.sqs.harness import arn


@with_every_client
async def test_a_name_reaches_the_backlog_of_a_group_and_its_deletion_keeps_the_group(clients):
    call, queue = clients.redis.call, Queue("app:jobs::a:b", "app:jobs", "a:b")
    await call("XGROUP", "CREATE", queue.topic, queue.subscription, "$", "MKSTREAM")
    await senders.redis(clients, queue, "first")
    assert (await clients.amqp.declare(queue.name, durable=True)).message_count == 1
    async with Amqp(clients, queue) as consumer:
        assert await consumer.drain() == ["first"]
    await senders.redis(clients, queue, "second")
    assert await Sqs(clients, queue).drain() == ["second"]
    assert (await clients.sqs.attributes(queue.name))["QueueArn"] == arn(queue.name)
    await senders.amqp(clients, queue, "third")
    request = DeleteQueueRequest(name=queue.name)
    assert (await clients.api.queues.delete_queue(request, RequestContext())).existed
    assert await Redis(clients, queue).drain() == ["third"]


@with_every_client
async def test_other_names_with_two_colons_are_ordinary_queues(clients):
    await creators.subscription(clients, "jobs")
    for name in ("jobs::missing", "missing::work", "jobs::", "::work"):
        await creators.stomp(clients, name)
        assert (await clients.api.queues.find(name, RequestContext())).owns_topic
    request = admin.CreateSubscriptionRequest(
        topic="jobs", name="log", config={"kind": admin.SUBSCRIPTION_KIND_STREAM}
    )
    await clients.api.admin.create_subscription(request, RequestContext())
    await creators.declared(clients, "jobs::log")
    assert (await clients.api.queues.find("jobs::log", RequestContext())).owns_topic


@pytest.mark.longer
@secured
async def test_only_an_administrator_of_the_topic_can_name_its_subscription(setup):
    namespace, _, topic = TOPIC.partition("/")
    owner = await setup.user("owner", f"admin {TOPIC}*")
    other = await setup.user("other", f"admin {TOPIC}.3A*")
    for who, subscription, is_named in ((owner, "other", True), (other, "queue", False)):
        request = DeclareQueueRequest(namespace=namespace, name=f"{topic}::{subscription}")
        declared = await setup.manage.queues.declare_queue(request, who())
        assert (declared.queue.topic == TOPIC) == is_named
