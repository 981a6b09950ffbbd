"""Tests what a protection refuses and allows, and how it is lifted."""

import asyncio

import pytest

from cluster.controller.commands import Done
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.topics.commands import DeleteSubscription, DeleteTopic
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.events_pb2 import ListEventsRequest
from quorumq.v1.mirrors_pb2 import MIRROR_STATE_PROMOTED
from tests.conformance.delivery_backends import with_client
from tests.simulation.backup.harness import with_backups
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.previews.site import preview
from tests.simulation.protection.harness import JOBS, protect, refused

ANYWAY = {"allow_data_loss": True}
BY_POLICY = pytest.mark.parametrize("by_policy", [False, True])


async def protected_queue(client, by_policy=False, **settings):
    await client.routing.declare_queue(JOBS, prefers_shared=True, **settings)
    for _ in range(3):
        await client.send(JOBS, b"job")
    await protect(client, by_policy)


async def lift(client, by_policy, **consent):
    if by_policy:
        await client.policies.delete_policy("guard", **consent)
    else:
        await client.admin.alter_topic(JOBS, protected=False, **consent)


async def ready(client):
    return (await client.routing.get_queue(JOBS)).ready_messages


@BY_POLICY
@with_client(nodes=1)
async def test_a_preview_and_a_later_loss_are_refused_too(_cluster, client, *, by_policy):
    await protected_queue(client, by_policy)
    admin = client.admin
    letters = pb.RedriveRequest(dead_letter_topic=JOBS, discard=True)
    for call in (
        lambda: admin._call(methods.REDRIVE, letters),
        lambda: admin.alter_topic(JOBS, retention_ms=60_000, **ANYWAY),
        lambda: client.policies.set_policy("cap", "", priority=9, length_max=1, **ANYWAY),
        lambda: client.policies.set_policy("guard", "jobs", message_ttl_ms=60_000, **ANYWAY),
        lambda: preview(client, delete_queue={"name": JOBS}),
    ):
        with refused():
            await call()
    await asyncio.sleep(70)
    assert await ready(client) == 3


@BY_POLICY
@with_client(nodes=1)
async def test_ordinary_work_continues(_cluster, client, *, by_policy):
    await protected_queue(client, by_policy)
    await client.routing.declare_queue(JOBS)
    await client.admin.alter_topic(JOBS, retention_ms=86_400_000)
    await client.policies.set_policy("cap", "", priority=9, length_max=3)
    await client.admin.seek(JOBS, "queue", "earliest")
    (delivery,) = await client.pull(JOBS, "queue", 1)
    await client.settle([delivery.receipt], "ack")
    cancel = pb.CancelRecordsRequest(topic=JOBS, subscription="queue", records=[{"offset": 1}])
    await client.admin._call(methods.CANCEL_RECORDS, cancel)
    queue = await client.routing.get_queue(JOBS)
    assert queue.ready_messages == 1
    assert queue.protected_by == ("policy guard" if by_policy else "its own setting")


@BY_POLICY
@with_client(nodes=1)
async def test_lifting_is_logged_and_allows_the_deletion(_cluster, client, *, by_policy):
    await protected_queue(client, by_policy)
    await lift(client, by_policy)
    events = (await client.admin._call(methods.LIST_EVENTS, ListEventsRequest())).events
    expected = "lifts the protection" if by_policy else "protected: True -> unset"
    assert any(expected in event.detail for event in events)
    await client.routing.delete_queue(JOBS)
    assert await client.routing.list_queues() == []


@BY_POLICY
@with_client(nodes=1)
async def test_the_catalog_refuses_a_deletion_that_was_on_its_way(cluster, client, *, by_policy):
    await protected_queue(client, by_policy)
    row = (await client.admin.describe_subscription(JOBS, "queue")).subscription
    access = cluster.nodes[1].services._access
    for command in (
        DeleteTopic(topic_id=row.topic_id),
        DeleteSubscription(subscription_id=row.subscription_id),
    ):
        with pytest.raises(RequestRefused, match="is protected"):
            await access.submit(lambda command=command: command, Done, Deadline(5))


@with_client(nodes=1)
async def test_a_protecting_policy_leaves_the_others_in_force(_cluster, client):
    await client.policies.set_policy("cap", "", priority=-1, length_max=2)
    await protected_queue(client, by_policy=True)
    await client.send(JOBS, b"job")
    await asyncio.sleep(1)
    assert await ready(client) == 2


@BY_POLICY
@with_client(nodes=1)
async def test_a_queue_expires_only_a_whole_period_after_the_lifting(
    _cluster, client, *, by_policy
):
    await protected_queue(client, by_policy, idle_expiry_ms=20_000)
    await asyncio.sleep(90)
    await lift(client, by_policy, **ANYWAY)
    await asyncio.sleep(10)
    assert await ready(client) == 3
    await asyncio.sleep(90)
    assert await client.routing.list_queues() == []


@BY_POLICY
@pytest.mark.parametrize("is_own", [False, True])
@with_client(nodes=1)
async def test_a_lifting_that_releases_an_expiry_asks(_cluster, client, *, by_policy, is_own):
    await protected_queue(client, by_policy, **({"idle_expiry_ms": 5_000} if is_own else {}))
    if not is_own:
        await client.policies.set_policy("idle", JOBS, idle_expiry_ms=1_000)
    with pytest.raises(QuorumqError, match="would delete 3 messages"):
        await lift(client, by_policy)
    await asyncio.sleep(30)
    assert await ready(client) == 3


@with_client(nodes=1)
async def test_temporary_queues_and_readers_still_end(_cluster, client):
    await client.policies.set_policy("guard", "", protected=True)
    await client.routing.declare_queue("replies", auto_delete=True)
    with pytest.raises(QuorumqError, match="auto-delete"):
        await protect(client, name="replies")
    await client.routing.delete_queue("replies")
    await client.admin.create_topic("events")
    await client.admin.create_subscription("events", "tail", kind="queue", idle_expiry_ms=5_000)
    await asyncio.sleep(120)
    assert not (await client.admin.describe_topic("events")).subscriptions


@with_client(nodes=1)
async def test_creating_a_topic_again_does_not_lift_its_protection(_cluster, client):
    await client.admin.create_topic(JOBS, protected=True)
    assert (await client.admin.create_topic(JOBS)).config.protected
    with pytest.raises(QuorumqError, match="protected is True"):
        await client.admin.create_topic(JOBS, protected=False)


@pytest.mark.longer
@BY_POLICY
@with_backups
async def test_a_backup_carries_it(scene, *, by_policy):
    await protected_queue(scene.client, by_policy)
    await scene.create()
    async with scene.restored() as client:
        with refused():
            await client.routing.delete_queue(JOBS)


@pytest.mark.longer
@BY_POLICY
@two_sites(nodes=1)
async def test_a_mirror_carries_it(source, standby, *, by_policy):
    await protected_queue(source.client, by_policy)
    await standby.mirror()
    await standby.caught_up()
    await standby.client.mirrors.promote_mirror(NAME, force=True)
    await standby.until(lambda one: one.state == MIRROR_STATE_PROMOTED)
    with refused():
        await standby.client.routing.purge_queue(JOBS)
    assert await ready(standby.client) == 3
