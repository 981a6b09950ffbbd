"""Checks who may see why a stream's record fails, and who may read its dead letters."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.api.secured import TOPIC, batch, refused, root, secured
from tests.simulation.api.subscriber import subscribe

pytestmark = pytest.mark.longer

STREAM = {"topic": TOPIC, "name": "ledger"}
SECRET = "card 4111 is invalid"


def creation(**config):
    config = {"kind": admin.SUBSCRIPTION_KIND_STREAM, **config}
    return admin.CreateSubscriptionRequest(**STREAM, config=config)


async def fail_first_record(api, attempts):
    opening = pb.OpenSession(topic=TOPIC, subscription="ledger", window_records=10)
    async with subscribe(api, opening, root()) as consumer:
        async for event in consumer:
            if event.HasField("delivery"):
                break
        failure = {"failed_attempts": attempts, "settlement": {"retry": {"reason": SECRET}}}
        consumer.send(failures={"generation": event.delivery.generation, "failures": [failure]})
        await asyncio.sleep(6)


@secured
async def test_only_a_consumer_of_the_stream_sees_the_reason(setup):
    worker = await setup.user("worker", f"consume {TOPIC} ledger")
    viewer = await setup.user("viewer", "describe shop/*", f"consume {TOPIC} other")
    calls = setup.api.admin
    await calls.create_subscription(creation(), root())
    await setup.api.publish(batch(), root())
    await fail_first_record(setup.api, attempts=8)
    for user, may_see in (worker, True), (viewer, False), (worker, True):
        trace = admin.TraceRecordRequest(topic=TOPIC, subscription="ledger", partition=0, offset=0)
        responses = [
            await calls.describe_subscription(admin.DescribeSubscriptionRequest(**STREAM), user()),
            await calls.get_statistics(admin.GetStatisticsRequest(), user()),
            await calls.trace_record(trace, user()),
        ]
        assert all("failed_attempts: 8" in str(response) for response in responses)
        assert [SECRET in str(response) for response in responses] == [may_see] * 3


@secured
async def test_a_dead_letter_topic_needs_a_right_and_inherits_deny_entries(setup):
    await setup.topic("shop/failed")
    owner = await setup.user("owner", f"admin {TOPIC}", f"consume {TOPIC}")
    reader = await setup.user("reader", "consume shop/*", f"deny consume {TOPIC} ledger")
    await setup.reach_all_nodes()
    calls = setup.api.admin
    request = creation(dead_letter_topic="shop/failed")
    with refused("PERMISSION_DENIED"):
        await calls.create_subscription(request, owner())
    summary = admin.SummarizeDeadLettersRequest(dead_letter_topic="shop/failed")
    await calls.summarize_dead_letters(summary, reader())
    await calls.create_subscription(request, root())
    with refused("PERMISSION_DENIED"):
        await calls.summarize_dead_letters(summary, reader())
