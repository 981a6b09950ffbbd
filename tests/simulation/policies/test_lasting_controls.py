"""A pause and a rate limit outlast what applications do at their start, and reach every copy."""

import json

import pytest

from node.protocols.activemq.openwire import commands as c
from quorumq.v1.admin_pb2 import AlterSubscriptionRequest, DescribeSubscriptionRequest
from quorumq.v1.mirrors_pb2 import MIRROR_STATE_PROMOTED
from tests.simulation.api.adapters import ANYONE
from tests.simulation.backup.harness import with_backups
from tests.simulation.management.harness import with_shop
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.mirrors.harness import NAME, two_sites

pytestmark = pytest.mark.longer

CONTROLS = {"paused": True, "rate_limit": 20}


@with_every_client
async def test_declarations_of_other_protocols_neither_fail_nor_resume(clients):
    sqs = clients.sqs
    names = "amqp", "jms", "sqs"

    async def declare():
        await clients.amqp.declare("amqp", durable=True)
        await clients.jms.send(c.WireQueue("jms"), "job")
        await sqs.create("sqs")

    await declare()
    for name in names:
        request = AlterSubscriptionRequest(
            topic=name, name="queue", config=CONTROLS, allow_data_loss=True
        )
        await clients.api.admin.alter_subscription(request, ANYONE)
    await declare()
    await sqs.create("dead")
    target = (await sqs.call("GetQueueAttributes", "dead", AttributeNames=["QueueArn"]))[
        "Attributes"
    ]
    redrive = {"deadLetterTargetArn": target["QueueArn"], "maxReceiveCount": 3}
    await sqs.set("sqs", VisibilityTimeout="5", RedrivePolicy=json.dumps(redrive))
    for name in names:
        request = DescribeSubscriptionRequest(topic=name, name="queue")
        found = (await clients.api.admin.describe_subscription(request, ANYONE)).subscription
        assert (found.controls.paused, found.controls.rate_limit) == (True, 20), name


@with_shop
async def test_the_management_api_shows_a_pause_and_its_policy(_cluster, api):
    await api.put("queues/shop/jobs")
    definition = {"paused": True, "rate-limit": 20}
    await api.put("policies/shop/outage", pattern="^jobs", definition=definition)
    assert (await api.get("policies/shop/outage"))["definition"] == definition
    assert (await api.get("queues/shop/jobs"))["state"] == "paused"
    assert [one["state"] for one in await api.get("queues/shop")] == ["paused"]
    await api.require("DELETE", "policies/shop/outage")
    assert (await api.get("queues/shop/jobs"))["state"] == "running"


async def pause_two_queues(client):
    for name in ("own", "matched"):
        await client.routing.declare_queue(name)
        await client.send(name, b"job")
    await client.admin.alter_subscription("own", "queue", **CONTROLS)
    await client.policies.set_policy("outage", "^matched$", **CONTROLS)


async def check_two_queues(client):
    for name in ("own", "matched"):
        queue = await client.routing.get_queue(name)
        assert (queue.controls.paused, queue.controls.rate_limit) == (True, 20)
        assert queue.ready_messages == 1
        assert not await client.pull(name, "queue", 1)


@with_backups
async def test_the_event_log_records_both_and_a_backup_carries_them(scene):
    await pause_two_queues(scene.client)
    (event,) = await scene.client.admin.list_events(queue="own", operation="AlterSubscription")
    assert "paused" in event.detail
    assert "rate_limit" in event.detail
    await scene.create()
    async with scene.restored() as client:
        await check_two_queues(client)


@two_sites(nodes=1)
async def test_a_mirror_carries_both(source, standby):
    await pause_two_queues(source.client)
    await standby.mirror()
    await standby.caught_up()
    await standby.client.mirrors.promote_mirror(NAME, force=True)
    await standby.until(lambda one: one.state == MIRROR_STATE_PROMOTED)
    await check_two_queues(standby.client)
