"""Checks who may pause, resume and throttle a queue."""

import pytest

from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.secured import TOPIC, refused, secured
from tests.simulation.policies.harness import request_for

pytestmark = pytest.mark.longer


@secured
async def test_only_an_administrator_of_a_queue_controls_its_deliveries(setup):
    owner = await setup.user("owner", f"admin {TOPIC} queue")
    others = [
        await setup.user("worker", "consume shop/*", "produce shop/*"),
        await setup.user("viewer", "describe shop/*"),
        await setup.user("neighbour", f"admin {TOPIC} other"),
    ]
    await setup.reach_all_nodes()
    calls = setup.api.admin
    end_ms = setup.cluster.brokers()[0].router.wall_ms() + 600_000

    async def controls():
        request = pb.DescribeSubscriptionRequest(topic=TOPIC, name="queue")
        shown = (await calls.describe_subscription(request, owner())).subscription.controls
        return shown.paused, shown.rate_limit

    for settings, expected in (
        ({"paused": True}, (True, 0)),
        ({"paused": False}, (False, 0)),
        ({"rate_limit": 20}, (False, 20)),
        ({"rate_limit": 0}, (False, 0)),
        ({"paused_until_ms": end_ms}, (True, 0)),
    ):
        before = await controls()
        request = pb.AlterSubscriptionRequest(
            topic=TOPIC, name="queue", config=settings, update_mask={"paths": list(settings)}
        )
        policy = request_for("^jobs", namespace="shop", **settings)
        for user in others:
            with refused("PERMISSION_DENIED"):
                await calls.alter_subscription(request, user())
            with refused("PERMISSION_DENIED"):
                await setup.api.policies.set_policy(policy, user())
        assert await controls() == before
        await calls.alter_subscription(request, owner())
        assert await controls() == expected
