"""Tests the changes that remove protected messages only through another queue or setting."""

import asyncio

import pytest

from quorumq import methods
from quorumq.errors import FailedPrecondition
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig
from tests.conformance.delivery_backends import with_client
from tests.simulation.protection.harness import (
    ANYWAY,
    TO_EXCHANGE,
    TO_REVIEW,
    bodies,
    filled,
    give_up,
    protected_review,
    refused,
)


async def through_another_queue(client):
    await client.routing.declare_queue("relay", config=QueueConfig(length_max=1, **TO_REVIEW))
    route = TO_REVIEW | {"dead_letter_routing_key": "relay"}
    await client.policies.set_policy("p", "^jobs$", **route, **ANYWAY)


async def by_own_policy(client):
    request = {"name": "jobs", "config": {"durable": True}, "policy": TO_REVIEW, **ANYWAY}
    await client.routing._call(methods.DECLARE_QUEUE, DeclareQueueRequest(**request))


RELEASES = {
    "policy": lambda client: client.policies.set_policy("p", "^jobs$", **TO_REVIEW, **ANYWAY),
    "chain": through_another_queue,
    "own policy": by_own_policy,
    "setting": lambda client: client.admin.alter_subscription(
        "jobs", "queue", dead_letter_topic="review", **ANYWAY
    ),
}


@pytest.mark.parametrize("change", RELEASES)
@with_client(nodes=1)
async def test_kept_letters_do_not_push_out_a_backlog(_cluster, client, *, change):
    await protected_review(client)
    await filled(client, "jobs", 5)
    await give_up(client, "jobs", 5)
    with refused():
        await RELEASES[change](client)
    assert await bodies(client, "review") == [b"review"] * 4


@with_client(nodes=1)
async def test_letters_that_fit_move_on(_cluster, client):
    await protected_review(client)
    await filled(client, "jobs", 2)
    await give_up(client, "jobs", 2)
    await RELEASES["policy"](client)
    assert await bodies(client, "review") == [b"review"] * 4 + [b"jobs"] * 2


@pytest.mark.parametrize("is_alternate", [False, True])
@with_client(nodes=1)
async def test_a_new_route_does_not_push_out_a_backlog(_cluster, client, *, is_alternate):
    routing = client.routing
    await protected_review(client)
    await filled(client, "jobs", 5, config=TO_EXCHANGE)
    await give_up(client, "jobs", 5)
    await routing.declare_exchange("rest", "fanout")
    await routing.bind("rest", queue="review")
    with refused():
        await routing.declare_exchange(
            "failed", alternate_exchange="rest" if is_alternate else None
        )
        await routing.bind("failed", queue="review", routing_key="key")
    assert await bodies(client, "review") == [b"review"] * 4


@with_client(nodes=1)
async def test_messages_that_expire_soon_do_not_push_out_a_backlog(_cluster, client):
    await protected_review(client)
    await filled(client, "jobs", 5, config=QueueConfig(**TO_REVIEW))
    with refused():
        await client.policies.set_policy("p", "^jobs$", message_ttl_ms=60_000, **ANYWAY)
    await client.policies.set_policy("p", "^jobs$", message_ttl_ms=86_400_000)


async def waiting_topic(client, *, protected):
    await client.admin.create_topic("work", retention_consumed=True, protected=protected)
    for _ in range(3):
        await client.send("work", b"job", headers={"kind": "a"})


async def stored(client):
    await asyncio.sleep(30)
    return sum(one.record_count for one in (await client.admin.describe_topic("work")).partitions)


@pytest.mark.parametrize("protected", [False, True])
@pytest.mark.parametrize("is_named_queue", [False, True])
@with_client(nodes=1)
async def test_the_first_subscription_gets_the_waiting_records(
    _cluster, client, *, protected, is_named_queue
):
    await waiting_topic(client, protected=protected)
    if is_named_queue:
        await client.routing.declare_queue("work")
    else:
        await client.admin.declare_subscription("work", "queue", kind="queue")
    await client.admin.create_subscription("work", "later", kind="queue")
    assert await bodies(client, "work") == [b"job"] * 3
    assert not await client.pull("work", "later", 1)


@with_client(nodes=1)
async def test_an_mqtt_mapping_asks_before_it_skips_the_waiting_records(_cluster, client):
    await waiting_topic(client, protected=False)
    with pytest.raises(FailedPrecondition, match="would delete 3 messages"):
        await client.mqtt.set_mapping("a/#", topic="work")
    assert await stored(client) == 3
    await client.mqtt.set_mapping("a/#", topic="work", **ANYWAY)
    assert await stored(client) == 0


@with_client(nodes=1)
async def test_the_first_subscription_cannot_skip_protected_records(_cluster, client):
    await waiting_topic(client, protected=True)
    create = client.admin.create_subscription
    for call in (
        lambda: create("work", "a", kind="queue", start="latest"),
        lambda: create("work", "a", kind="stream", start=1),
        lambda: create("work", "a", kind="queue", selector="kind = 'b'"),
        lambda: client.routing.declare_queue("work", length_max=2),
        lambda: client.routing.declare_queue("work", message_ttl_ms=60_000),
    ):
        with refused():
            await call()
    await create("work", "a", kind="queue", selector="kind = 'a'", idle_expiry_ms=3_600_000)
    with refused():  # It is temporary, but nothing else keeps the records.
        await client.admin.purge("work", "a")
    assert await stored(client) == 3
