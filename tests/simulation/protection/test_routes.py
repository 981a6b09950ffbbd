"""Tests the declarations, bindings and deletions that set waiting dead letters in motion."""

import asyncio
from unittest.mock import patch

import pytest

from node.messaging.policies.impact_estimate import Estimate
from quorumq import methods
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH, DeclareQueueRequest, QueueConfig
from tests.conformance.delivery_backends import with_client
from tests.simulation.protection.harness import (
    ANYWAY,
    TO_EXCHANGE,
    TO_REVIEW,
    bodies,
    filled,
    give_up,
    protect,
    protected_review,
    refused,
)
from tests.simulation.shared.harness import restart_all

DAY_MS = 86_400_000
TO_TARGET = QueueConfig(dead_letter_exchange="", dead_letter_routing_key="target")
FULL = QueueConfig(length_max=1, overflow=QUEUE_OVERFLOW_REJECT_PUBLISH)
DISCARDING = {
    "length": {"length_max": 2},
    "size": {"length_bytes_max": 10},
    "TTL": {"message_ttl_ms": 1_000},
}


async def with_letters(client, config, count=5, *, protected=False):
    await filled(client, "jobs", count, config=config)
    if protected:
        await protect(client, name="jobs")
    await give_up(client, "jobs", count)


async def letters(client):
    await asyncio.sleep(5)
    described = await client.admin.describe_subscription("jobs", "queue")
    return sum(one.dead_lettering_records for one in described.partitions)


DIVERSIONS = {
    "unbind": lambda routing: routing.unbind("failed", queue="full", routing_key="key"),
    "queue": lambda routing: routing.delete_queue("full"),
    "exchange": lambda routing: routing.delete_exchange("inner"),
}


async def divertible(client, change, alternate):
    """Makes the letters for `failed` wait for a full queue, until `change` diverts them."""
    routing = client.routing
    await routing.declare_exchange("rest", "fanout")
    await routing.bind("rest", queue=alternate)
    await routing.declare_exchange("failed", alternate_exchange="rest")
    await filled(client, "full", 1, config=FULL)
    if change == "exchange":
        await routing.declare_exchange("inner", "fanout")
        await routing.bind("failed", exchange="inner", routing_key="key")
        await routing.bind("inner", queue="full")
    else:
        await routing.bind("failed", queue="full", routing_key="key")


@pytest.mark.parametrize("change", DIVERSIONS)
@with_client(nodes=1)
async def test_diverted_letters_do_not_push_out_a_backlog(_cluster, client, *, change):
    await protected_review(client)
    await divertible(client, change, "review")
    await with_letters(client, TO_EXCHANGE)
    with refused():
        await DIVERSIONS[change](client.routing)
    assert await bodies(client, "review") == [b"review"] * 4


@with_client(nodes=1)
async def test_diverted_letters_that_fit_move_on(_cluster, client):
    await protected_review(client)
    await divertible(client, "unbind", "review")
    await with_letters(client, TO_EXCHANGE, 2)
    await DIVERSIONS["unbind"](client.routing)
    assert await bodies(client, "review") == [b"review"] * 4 + [b"jobs"] * 2


@with_client(nodes=1)
async def test_letters_of_a_deleted_queue_do_not_push_out_a_backlog(_cluster, client):
    await protected_review(client)
    expiring = QueueConfig(dead_letter_exchange="failed", idle_expiry_ms=10_000)
    await with_letters(client, expiring)
    await asyncio.sleep(60)
    assert "jobs" not in [queue.name for queue in await client.routing.list_queues()]
    await client.routing.declare_exchange("failed")
    with refused():
        await client.routing.bind("failed", queue="review", routing_key="jobs")
    await filled(client, "spare", 0)
    await client.routing.bind("failed", queue="spare", routing_key="jobs")
    await asyncio.sleep(60)
    assert await bodies(client, "spare") == [b"jobs"] * 5
    assert await bodies(client, "review") == [b"review"] * 4


@pytest.mark.parametrize("limit", DISCARDING)
@with_client(nodes=1)
async def test_a_new_relay_does_not_push_out_a_backlog(_cluster, client, *, limit):
    await protected_review(client)
    await with_letters(client, TO_TARGET)
    with refused():
        await filled(client, "target", 0, config=QueueConfig(**TO_REVIEW, **DISCARDING[limit]))
    await filled(client, "target", 0, config=QueueConfig(**TO_REVIEW))
    assert await bodies(client, "review") == [b"review"] * 4
    assert await bodies(client, "target") == [b"jobs"] * 5


@pytest.mark.parametrize("limit", DISCARDING)
@with_client(nodes=1)
async def test_a_binding_does_not_discard_protected_letters(_cluster, client, *, limit):
    await filled(client, "target", 0, **DISCARDING[limit])
    await with_letters(client, TO_EXCHANGE, protected=True)
    await client.routing.declare_exchange("failed")
    await client.routing.bind("failed", queue="target", routing_key="other")
    with refused():
        await client.routing.bind("failed", queue="target", routing_key="key")
    assert await letters(client) == 5


@pytest.mark.parametrize("limit", DISCARDING)
@with_client(nodes=1)
async def test_a_new_target_does_not_discard_protected_letters(_cluster, client, *, limit):
    await with_letters(client, TO_TARGET, protected=True)
    with refused():
        await filled(client, "target", 0, **DISCARDING[limit])
    assert await letters(client) == 5


@with_client(nodes=1)
async def test_a_restarted_node_knows_the_protected_letters(cluster, client):
    await with_letters(client, TO_TARGET, protected=True)
    await restart_all(cluster)
    with refused():
        await filled(client, "target", 0, length_max=2)
    assert await letters(client) == 5


@with_client(nodes=1)
async def test_policies_count_for_a_new_target(_cluster, client):
    await client.policies.set_policy("short", "^target$", length_max=2)
    await filled(client, "earlier", 0, length_max=2)  # The node looks for protected queues.
    await with_letters(client, TO_TARGET)
    await client.policies.set_policy("guard", "^jobs$", protected=True)
    with refused():
        await filled(client, "target", 0)
    assert await letters(client) == 5


@with_client(nodes=1)
async def test_a_new_dead_letter_topic_does_not_discard_protected_letters(_cluster, client):
    await client.admin.create_topic("target")
    await client.admin.create_topic("jobs", protected=True)
    await client.admin.create_subscription(
        "jobs", "queue", kind="queue", dead_letter_topic="target"
    )
    await client.admin.delete_topic("target")
    for _ in range(5):
        await client.send("jobs", b"jobs")
    await give_up(client, "jobs", 5)
    with refused():
        await client.admin.create_topic("target", retention_ms=1_000)
    with refused():
        await filled(client, "target", 0, length_max=2)
    assert await letters(client) == 5
    await client.admin.create_topic("target")
    assert await letters(client) == 0


@with_client(nodes=1)
async def test_a_diversion_does_not_discard_protected_letters(_cluster, client):
    await filled(client, "target", 0, length_max=2)
    await divertible(client, "unbind", "target")
    await with_letters(client, TO_EXCHANGE, protected=True)
    with refused():
        await DIVERSIONS["unbind"](client.routing)
    assert await letters(client) == 5


@with_client(nodes=1)
async def test_a_full_target_does_not_begin_to_discard_protected_letters(_cluster, client):
    async def declare(**policy):
        request = DeclareQueueRequest(name="target", policy=policy, **ANYWAY)
        await client.routing._call(methods.DECLARE_QUEUE, request)

    await declare(length_max=1, overflow=QUEUE_OVERFLOW_REJECT_PUBLISH)
    await client.send("target", b"target")
    await with_letters(client, TO_TARGET, protected=True)
    with refused():
        await declare(length_max=1)
    assert await letters(client) == 5


@with_client(nodes=1)
async def test_protected_letters_move_on_to_a_target_with_room(_cluster, client):
    await with_letters(client, TO_TARGET, protected=True)
    await filled(client, "target", 0, length_max=5, message_ttl_ms=DAY_MS)
    assert await bodies(client, "target") == [b"jobs"] * 5


@with_client(nodes=1)
async def test_other_declarations_examine_no_queue(_cluster, client):
    await protected_review(client)
    await with_letters(client, TO_TARGET, protected=True)
    routing = client.routing
    with patch.object(Estimate, "add_topic", autospec=True, side_effect=Estimate.add_topic) as spy:
        for _ in range(2):
            await routing.declare_exchange("events", "fanout")
            await filled(client, "work", 0, config=QueueConfig(**TO_REVIEW))
            await filled(client, "recent", 0, length_max=1, message_ttl_ms=1_000)
            for name in ("work", "recent"):
                await routing.bind("events", queue=name)
        await routing.unbind("events", queue="work")
        await routing.delete_queue("recent")
        await routing.delete_exchange("events")
    spy.assert_not_called()
