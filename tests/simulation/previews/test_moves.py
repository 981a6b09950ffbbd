"""A redrive or a purge of dead letters removes only the records that it was asked for."""

import asyncio

import pytest

from node.partition.commands import UNSTAMPED, Redrive
from node.partition.queues.redrives import Redrives
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2
from quorumq.v1.policies_pb2 import PreviewRemovalRequest
from tests.conformance.delivery_backends import with_client

pytestmark = pytest.mark.longer


async def ended(client, operation):
    async for latest in client.admin.watch_operation(operation.operation_id):
        operation = latest
    return operation


async def redriven(client, topic, **options):
    return await ended(client, await client.admin.redrive(topic, **options))


async def values(client, topic, subscription):
    pulled = await client.pull(topic, subscription, 100, wait_ms=2_000)
    return sorted(one.record.value for one in pulled)


@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@pytest.mark.parametrize("discard", [False, True])
@with_client(nodes=1)
async def test_a_move_leaves_other_subscriptions_alone(cluster, client, *, placement, discard):
    await client.admin.create_topic("orders", placement=placement)
    for name in ("workers", "mail"):
        await client.admin.create_subscription("orders", name, kind="queue")
    await client.routing.declare_queue("slow")
    sent = [b"%d" % number for number in range(10)]
    for number, value in enumerate(sent):
        await client.send("orders", value, key=b"odd" if number % 2 else b"even")
    await client.pull("orders", "workers", 2, lease_ms=60_000)
    how = {"discard": True} if discard else {"destination": ("slow", "queue")}
    for key in (b"odd", None):
        operation = await redriven(client, "orders", unsettled_in="workers", key=key, **how)
        assert (operation.state, operation.steps_done) == (admin.OPERATION_STATE_SUCCEEDED, 5)
    account = (await client.admin.describe_subscription("orders", "workers")).account
    assert (account.waiting, account.in_flight) == (0, 0)
    assert await values(client, "slow", "queue") == ([] if discard else sent)
    assert await values(client, "orders", "mail") == sent


def test_a_checkpoint_keeps_the_queue_that_records_are_leaving():
    redrives = Redrives()
    command = Redrive(UNSTAMPED, 1, 0, 0b11, "s2", "t2", 0, kept_by="s1", are_unsettled=True)
    redrives.begin(command, next_offset=2)
    restored = Redrives()
    for name, encode in redrives.freeze():
        restored.restore(name, encode())
    assert restored.departing == redrives.departing
    assert restored.departing.are_unsettled


@with_client(nodes=1)
async def test_a_named_record_is_moved_or_the_redrive_fails(cluster, client):
    await client.admin.create_topic("failed")
    await client.routing.declare_queue("orders")
    await client.send("failed", b"corrected")
    named = {"records": [(0, 0)], "destination": ("orders", "queue")}
    assert (await redriven(client, "failed", **named)).steps_done == 1
    assert await values(client, "orders", "queue") == [b"corrected"]
    for options in (named, {"key": b"nobody", "discard": True}):
        operation = await redriven(client, "failed", **options)
        assert operation.error.reason == errors_pb2.REASON_RECORD_NOT_FOUND
    assert (await redriven(client, "failed")).state == admin.OPERATION_STATE_SUCCEEDED


@pytest.mark.parametrize("target", ["failed", ""])
@with_client(nodes=1)
async def test_a_purge_spares_the_letters_that_follow_its_preview(cluster, client, *, target):
    async def give_up(count):
        for _ in range(count):
            await client.send("jobs", b"job")
        pulled = await client.pull("jobs", "work", count, wait_ms=2_000)
        await client.settle([one.receipt for one in pulled], "dead_letter")
        await asyncio.sleep(2)

    async def preview():
        removal = PreviewRemovalRequest(redrive=request)
        return (await client.policies._call(methods.PREVIEW_REMOVAL, removal)).impact

    for name in ("jobs", "failed"):
        await client.admin.create_topic(name)
    await client.admin.create_subscription("jobs", "work", kind="queue", dead_letter_topic=target)
    request = admin.RedriveRequest(dead_letter_topic=target or "jobs", discard=True)
    request.kept_by = "" if target else "work"
    await give_up(6)
    impact = await preview()
    assert impact.deleted_messages == 6
    await give_up(4)
    request.consent = impact.consent
    operation = await ended(client, (await client.admin._call(methods.REDRIVE, request)).operation)
    assert operation.steps_done == 6
    assert (await preview()).deleted_messages == 4
