"""Dead letters move between queues while a backup runs, and all of them are restored."""

import asyncio

import pytest

from node.base.rpc.backup_methods import INSPECT_PARTITION
from node.cli.backup.calls import PartitionId
from node.v1 import backup_pb2 as pb
from tests.integration.backups import HookedCalls, produce
from tests.simulation.backup.harness import drain, is_capture, with_backups

JOBS = [b"job %d" % number for number in range(20)]


def to_queue(name):
    return {"dead_letter_exchange": "", "dead_letter_routing_key": name}


async def direct(routing):
    await routing.declare_queue("jobs", **to_queue("failed"))


async def chain_of_delays(routing):
    await routing.declare_queue("jobs", **to_queue("wait-1"))
    await routing.declare_queue("wait-1", message_ttl_ms=200, **to_queue("wait-2"))
    await routing.declare_queue("wait-2", message_ttl_ms=200, **to_queue("failed"))


async def transient_alternate(routing):
    await routing.declare_queue("jobs", dead_letter_exchange="dlx")
    await routing.declare_exchange("dlx", durable=False, alternate_exchange="rest")
    await routing.declare_exchange("rest", "fanout", durable=False)
    await routing.declare_exchange("inner", "fanout", durable=False)
    await routing.bind("rest", exchange="inner")
    await routing.bind("inner", queue="failed")


ROUTES = pytest.mark.parametrize("declare", [direct, chain_of_delays, transient_alternate])


async def reject_all(client):
    assert await drain(client, "jobs", "dead_letter") == JOBS


@pytest.mark.longer
@ROUTES
def test_letters_that_move_between_two_captures_are_restored(declare):
    async def scenario(scene):
        await scene.client.routing.declare_queue("failed")
        await declare(scene.client.routing)
        await produce(scene.client, "jobs", JOBS)
        await scene.create(await after_receiver(scene, lambda: reject_all(scene.client)))
        async with scene.restored() as client:
            assert await drain(client, "jobs") == []
            assert await drain(client, "failed") == JOBS

    with_backups.run(scenario)


async def after_receiver(scene, action):
    """Acts in the order that loses letters: after the copy of `failed`, before that of `jobs`."""
    between, has_begun = await scene.between("failed", "jobs", action), False
    failed_id = await scene.topic_id("failed")

    async def hook(request):
        nonlocal has_begun
        # Before machine version 10, a backup reads the state of the senders before it copies.
        has_begun |= is_capture(request) and request.place.topic_id == failed_id
        if has_begun:
            await between(request)

    return hook


@pytest.mark.longer
@ROUTES
@with_backups
async def test_letters_continue_on_their_route_after_a_restore(scene, *, declare):
    await scene.client.routing.declare_queue("failed")
    await declare(scene.client.routing)
    await produce(scene.client, "jobs", JOBS)
    failed = pb.BackupPlace(topic_id=await scene.topic_id("failed"))
    request = pb.InspectPartitionRequest(place=failed, hold=pb.LETTER_HOLD_RENEW)
    await HookedCalls(scene.client).call(INSPECT_PARTITION, request)
    await reject_all(scene.client)
    await scene.create()
    async with scene.restored() as client:
        assert await drain(client, "failed") == JOBS


@pytest.mark.longer
@pytest.mark.parametrize("change", ["unbind", "new queue", "delete the sender"])
@with_backups
async def test_letters_are_restored_although_their_route_changes(scene, *, change):
    routing = scene.client.routing
    await routing.declare_queue("failed")
    await routing.declare_queue("jobs", dead_letter_exchange="amq.fanout")
    await produce(scene.client, "jobs", JOBS)
    receiver = "new" if change == "new queue" else "failed"

    async def move():
        await routing.declare_queue(receiver)
        await routing.bind("amq.fanout", queue=receiver)
        await reject_all(scene.client)
        await routing.unbind("amq.fanout", queue=receiver)
        if change == "delete the sender":
            await routing.delete_queue("jobs")
            await asyncio.sleep(120)  # The receiver forgets it.

    await scene.create(await after_receiver(scene, move))
    async with scene.restored() as client:
        assert await drain(client, receiver) == JOBS


@pytest.mark.longer
@with_backups
async def test_letters_are_restored_although_their_topic_has_forgotten_the_sender(scene):
    admin = scene.client.admin
    await scene.client.routing.declare_queue("failed")
    await admin.create_topic("jobs")
    await admin.create_subscription("jobs", "queue", kind="queue", dead_letter_topic="failed")
    await produce(scene.client, "jobs", JOBS)
    failed = PartitionId(await scene.topic_id("failed"), 0)

    async def is_forgotten():
        await asyncio.sleep(1)
        return not (await HookedCalls(scene.client).inspect(failed)).letters_digest

    async def move():
        await reject_all(scene.client)
        await admin.delete_topic("jobs")
        while not await is_forgotten():
            pass

    await scene.create(await after_receiver(scene, move))
    async with scene.restored() as client:
        assert await drain(client, "failed") == JOBS
