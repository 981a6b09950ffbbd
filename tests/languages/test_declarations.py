"""Declarations and generated stubs, as a user with few rights."""

import pytest_asyncio

from quorumq import connect
from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig
from quorumq.v1.queues_pb2 import QueueConfig
from tests.languages.runners import end_job, handler, next_job, serving
from tests.languages.steps import SUBSCRIPTION, fails
from tests.real_nodes import cluster_fixture

QUEUE = SubscriptionConfig(kind="SUBSCRIPTION_KIND_QUEUE", failed_attempts_max=3)

secured = cluster_fixture(1, secure=True, scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def root(secured):
    async with connect(secured.servers, **secured.client_options) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def library(library_of, language, secured):
    return await library_of(language, secured.servers)


async def log_in_without_rights(library, secured, root):
    await root.security.create_user(library.topic)
    token = (await root.security.create_token(library.topic)).secret
    return await library.connect(ca_file=secured.client_options["ca_file"], token=token)


async def declare_all(library):
    await library.admin("declare_topic", config=TopicConfig(partitions=2))
    await library.admin("declare_subscription", subscription=SUBSCRIPTION, config=QUEUE)
    await library.client.call("routing.declare_exchange", name=library.topic)
    limited = QueueConfig(durable=True, delivery_limit=3)
    declared = await library.client.call(
        "routing.declare_queue", name=f"{library.topic}.mail", config=limited
    )
    return declared["queue"]["config"]["deliveryLimit"]


async def test_a_deployment_keeps_the_operators_changes(library, secured, root):
    topic, queue = library.topic, f"{library.topic}.mail"
    await library.connect(**secured.client_options)
    assert await declare_all(library) == 3
    assert len((await root.admin.describe_topic(topic)).partitions) == 2
    await root.admin.alter_topic(topic, retention_ms=10**12)
    await root.admin.alter_subscription(topic, SUBSCRIPTION, failed_attempts_max=50)
    await root.routing.delete_queue(queue)
    await root.routing.declare_queue(queue, delivery_limit=50)

    await log_in_without_rights(library, secured, root)
    await root.security.grant(topic, ["consume"], topic=f"{topic}*")
    assert await declare_all(library) == 50
    (subscription,) = await root.admin.list_subscriptions(topic)
    assert subscription.config.failed_attempts_max == 50
    with fails("AlreadyExists", "ALREADY_EXISTS"):
        stream = SubscriptionConfig(kind="SUBSCRIPTION_KIND_STREAM")
        await library.admin("declare_subscription", subscription=SUBSCRIPTION, config=stream)
    with fails("PermissionDenied"):
        await library.admin("declare_subscription", subscription="other", config=QUEUE)


async def test_a_worker_needs_a_right_only_on_its_subscription(library, secured, root):
    await root.admin.create_topic(library.topic)
    await root.admin.create_subscription(library.topic, SUBSCRIPTION, kind="queue")
    await root.send(library.topic, "job")
    await log_in_without_rights(library, secured, root)
    await root.security.grant(
        library.topic, ["consume"], topic=library.topic, subscription=SUBSCRIPTION
    )
    async with serving(library, handler(library.topic, "text", declare=True)) as runner:
        job = await next_job(runner)
        assert (await library.client.call("status"))["ready"]
        await end_job(runner, job)
    assert job["value"] == {"text": "job"}


async def test_a_stub_uses_the_clients_credentials(library, secured, root):
    client = await log_in_without_rights(library, secured, root)
    assert (await client.call("who_am_i"))["principal"] == library.topic
