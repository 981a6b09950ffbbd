"""AlterSubscription changes single settings of a declared queue."""

from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import into
from tests.simulation.api.secured import refused, root, secured


def change(topic="q", *, cleared=(), **settings):
    paths = [f"declared.{name}" for name in (*settings, *cleared)]
    return pb.AlterSubscriptionRequest(
        topic=topic, name="queue", config={"declared": settings}, update_mask={"paths": paths}
    )


@with_api(nodes=1)
async def test_only_the_named_settings_and_what_follows_from_them_change(cluster):
    async def alter(**settings):
        response = await api_of(cluster).admin.alter_subscription(change(**settings), ANYONE)
        return response.subscription.config

    queue = await declared(cluster, message_ttl_ms=60_000, single_active_consumer=True)
    config = await alter(delivery_limit=2, cleared=["single_active_consumer"])
    assert (config.declared.message_ttl_ms, config.failed_attempts_max) == (60_000, 3)
    assert not config.single_active_consumer
    assert (await alter(cleared=["delivery_limit"])).failed_attempts_max == 0
    await queue.publish(*numbers(3))
    for reason, settings in (
        ("OPERATION_CONFLICT", {"length_max": 1}),  # It would delete messages.
        ("BAD_CONFIG", {"priority_max": 3}),
        ("BAD_CONFIG", {"message_ttl_ms": -1}),
        ("BAD_REQUEST", {"dead_letter_routing_key": "dead"}),
    ):
        with refused(reason):
            await alter(**settings)


@secured
async def test_a_new_route_needs_the_right_to_its_target(setup):
    await setup.api.routing.declare_queue(DeclareQueueRequest(name="own", namespace="lab"), root())
    owner = await setup.user("owner", "admin lab/own*")
    await setup.api.admin.alter_subscription(change("lab/own", **into("own-dead")), owner())
    with refused("PERMISSION_DENIED"):
        await setup.api.admin.alter_subscription(change("lab/own", **into("foreign")), owner())
