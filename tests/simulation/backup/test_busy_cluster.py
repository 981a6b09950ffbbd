"""Backs up clusters in which dead letters never stop moving."""

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from itertools import pairwise

import pytest

from node.cli.backup import cut
from node.v1 import backup_pb2 as pb
from quorumq.errors import QuorumqError
from tests.integration.backups import produce
from tests.simulation.backup.harness import drain, is_capture, is_release, once, with_backups

JOBS = [b"job %d" % number for number in range(6)]


def to_queue(name):
    return {"dead_letter_exchange": "", "dead_letter_routing_key": name}


@asynccontextmanager
async def retry_cycle(client):
    """Rejects jobs for ever, and yields the times at which some arrived."""
    await client.routing.declare_queue("work", **to_queue("retry"))
    await client.routing.declare_queue("retry", message_ttl_ms=400, **to_queue("work"))
    await produce(client, "work", JOBS)
    times = []

    async def reject():
        while True:
            with suppress(QuorumqError):
                if pulled := await client.pull("work", "queue", 3, wait_ms=500, lease_ms=2_000):
                    times.append(asyncio.get_running_loop().time())
                    await client.settle([one.receipt for one in pulled], "dead_letter")

    task = asyncio.create_task(reject())
    await asyncio.sleep(0.5)
    try:
        yield times
    finally:
        task.cancel()
        await asyncio.wait([task])


async def slow_calls(_request):
    await asyncio.sleep(0.05)


async def assert_all_jobs_are_restored(scene):
    async with scene.restored() as client:
        assert set(await drain(client, "work")) == set(JOBS)


@pytest.mark.exhaustive
@with_backups
async def test_a_retry_cycle_is_restored_and_does_not_wait_for_the_copy(scene):
    client, loop = scene.client, asyncio.get_running_loop()
    await client.admin.create_topic("large")

    async def grow_large():
        await produce(client, "large", [os.urandom(100_000)] * 25)
        await client.admin.alter_topic("large", partitions=2)

    large_id = await scene.topic_id("large")
    grow = once(lambda r: is_release(r) and r.place.topic_id == large_id, grow_large)

    async def hook(request):
        await grow(request)
        await slow_calls(request)

    async with retry_cycle(client) as times:
        began_at = loop.time()
        await scene.create(hook, rate=100_000)
        times.append(loop.time())
    assert times[-1] - began_at > 15
    assert max(later - earlier for earlier, later in pairwise(times)) < 5
    await assert_all_jobs_are_restored(scene)


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", ["capture", "copy"])
@with_backups(nodes=3)
async def test_a_retry_cycle_is_restored_although_leaders_fail_in_the_last_round(scene, *, step):
    held = asyncio.Event()

    def is_due(request):
        if is_capture(request) and request.holds_letters:
            held.set()
            return step == "capture"
        return held.is_set() and isinstance(request, pb.ExportStateRequest)

    async def restart_all():
        crashes.append(step)
        for node in scene.cluster.nodes.values():
            await node.crash()
            node.start()
            await asyncio.sleep(2)

    crashes, crash = [], once(is_due, restart_all)

    async def hook(request):
        await crash(request)
        await slow_calls(request)

    async with retry_cycle(scene.client):
        await scene.create(hook)
    assert crashes
    await assert_all_jobs_are_restored(scene)


@pytest.mark.exhaustive
@pytest.mark.parametrize("open_max", [3, cut.OPEN_CAPTURES_MAX])
def test_every_queue_of_a_busy_fan_out_gets_every_message(monkeypatch, open_max):
    monkeypatch.setattr(cut, "OPEN_CAPTURES_MAX", open_max)
    names = [f"q{number}" for number in range(17)]

    async def scenario(scene):
        routing = scene.client.routing
        for name in names:
            await routing.declare_queue(name)
            await routing.bind("amq.fanout", queue=name)
        await routing.declare_queue("delay", dead_letter_exchange="amq.fanout")
        for number, job in enumerate(JOBS, 1):
            await routing.publish("", job, routing_key="delay", ttl_ms=1_200 * number)
        await scene.create(slow_calls)
        async with scene.restored() as client:
            await asyncio.sleep(15)
            found = await asyncio.gather(*(drain(client, name) for name in names))
        assert [set(values) for values in found] == [set(JOBS)] * len(names)

    with_backups.run(scenario)


@with_backups
async def test_a_running_redrive_loses_nothing(scene):
    client, jobs = scene.client, [b"%d" % number for number in range(300)]
    await client.routing.declare_queue("dead")
    await client.admin.create_topic("jobs", partitions=2)
    await client.admin.create_subscription("jobs", "queue", kind="queue", dead_letter_topic="dead")
    await produce(client, "jobs", jobs)
    await drain(client, "jobs", "dead_letter")
    await client.admin.redrive("dead", records_per_s_max=50)
    await scene.create(slow_calls)
    async with scene.restored() as restored:
        returned, left = await drain(restored, "jobs"), await drain(restored, "dead")
    assert returned
    assert left
    assert {*returned, *left} == set(jobs)
