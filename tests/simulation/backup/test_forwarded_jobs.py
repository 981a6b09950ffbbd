"""A job that workers pass from one queue to the next during a backup is never lost."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import count, pairwise

import pytest

from cluster.api import PeerError
from node.cli.backup import cut, settlement_hold, small_topics
from node.cli.backup.create import BackupCreation
from node.cli.backup.transfer import Pace, TransferProgress
from node.v1 import backup_pb2 as pb
from quorumq.errors import QuorumqError
from tests.integration.backups import HookedCalls, Interruption, produce, values
from tests.simulation.backup.harness import drain, is_capture, once, with_backups
from tests.tiers import tiered

JOBS = [b"job %d" % number for number in range(6)]
RING = ["a", "b", "c"]


def now():
    return asyncio.get_running_loop().time()


def is_hold(request):
    return isinstance(request, pb.HoldSettlementsRequest) and request.duration_ms > 0


def is_last_capture(request):
    return is_capture(request) and request.holds_letters


async def slow_calls(request):
    """Makes the captures of one round lie apart, as those of large partitions do."""
    if is_capture(request) or isinstance(request, pb.ExportInstancesRequest):
        await asyncio.sleep(0.15 * (next(_CALLS) % 4))


_CALLS = count()


def also(hook):
    async def both(request):
        await hook(request)
        await slow_calls(request)

    return both


async def pass_on(client, source, target):
    """Returns how many jobs it has moved."""
    pulled = await client.pull(source, "queue", 2, wait_ms=200, lease_ms=3_000)
    for one in pulled:
        await client.send(target, one.record.value)
        await client.settle([one.receipt], "ack")
    return len(pulled)


@asynccontextmanager
async def circulating(client, placement="dedicated"):
    """Passes the jobs around a ring of queues, and yields the times at which some moved."""
    for name in RING:
        await client.routing.declare_queue(name, placement=placement)
    await produce(client, RING[0], JOBS)
    times = []

    async def work(source, target):
        while True:
            with suppress(QuorumqError):
                if await pass_on(client, source, target):
                    times.append(now())
            await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(work(*pair)) for pair in pairwise([*RING, RING[0]])]
        yield times
        for worker in workers:
            worker.cancel()


async def restored_jobs(scene, names=RING):
    async with scene.restored() as client:
        found = await asyncio.gather(*(drain(client, name) for name in names))
    return {job for jobs in found for job in jobs}


@pytest.mark.longer
@pytest.mark.parametrize("storage", tiered(["dedicated", "packed", "listed", "crowded"], quick=2))
def test_jobs_that_circle_between_queues_are_all_restored(monkeypatch, storage):
    if storage == "packed":
        monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    if storage == "crowded":
        monkeypatch.setattr(cut, "OPEN_CAPTURES_MAX", 1)

    async def scenario(scene):
        placement = "shared" if storage in ("packed", "listed") else "dedicated"
        async with circulating(scene.client, placement):
            await scene.create(slow_calls)
        assert await restored_jobs(scene) == set(JOBS)

    with_backups.run(scenario)


@pytest.mark.longer
@with_backups(nodes=3)
async def test_no_job_is_lost_if_the_nodes_forget_the_hold(scene):
    async def restart_all():
        for node in scene.cluster.nodes.values():
            await node.crash()
            node.start()
        await asyncio.sleep(5)

    async def note_holder(request):
        if is_hold(request):
            holders.add(request.holder)
        await crash(request)

    holders, crash = set(), once(is_last_capture, restart_all)
    async with circulating(scene.client):
        await scene.create(also(note_holder))
    assert len(holders) > 1
    assert await restored_jobs(scene) == set(JOBS)


@with_backups
async def test_a_result_in_a_queue_that_is_newer_than_the_copy_is_restored(scene):
    client = scene.client
    await client.routing.declare_queue("a")
    await produce(client, "a", JOBS[:1])

    async def move_twice():
        for source, target in pairwise(RING):
            await client.routing.declare_queue(target)
            assert await pass_on(client, source, target)
        await client.send("a", JOBS[1])

    await scene.create(once(is_hold, move_twice))
    assert await restored_jobs(scene) == set(JOBS[:2])


@with_backups
async def test_a_committed_position_never_passes_the_restored_results(scene):
    client = scene.client
    await client.admin.create_topic("results")
    await client.admin.create_topic("events")
    await client.admin.create_subscription("events", "app", kind="stream", start="earliest")
    await produce(client, "events", JOBS)

    async def process_one():
        async with client.consumer("events", "app") as records:
            record = await anext(records)
            await client.send("results", record.value)
            record.ack()

    await scene.create(await scene.between("results", "events", process_one))
    async with scene.restored() as restored:
        assert await values(restored, "results") == JOBS[:1]


@with_backups
async def test_a_hold_delays_no_producer_and_fails_no_acknowledgement(scene):
    client = scene.client
    await client.routing.declare_queue("a")
    await produce(client, "a", JOBS[:1])
    (job,) = await client.pull("a", "queue", 1, lease_ms=2_000)
    acks = []

    async def act_during_hold():
        acks.append(asyncio.create_task(client.settle([job.receipt], "ack")))
        async with asyncio.timeout(0.1):
            await client.send("a", JOBS[1])
        await asyncio.sleep(3)  # The lease would have expired.
        assert not acks[0].done()

    async def hook(request):
        await write(request)
        await act(request)

    write = once(is_hold, lambda: client.send("a", JOBS[2]))
    act = once(is_last_capture, act_during_hold)
    await scene.create(hook)
    async with asyncio.timeout(0.5):
        await acks[0]
    assert sorted(await drain(client, "a")) == JOBS[1:3]


@pytest.mark.longer
@pytest.mark.parametrize("fault", ["death", "stall"])
@with_backups
async def test_consumers_continue_if_the_command_stops_during_its_hold(scene, *, fault):
    is_dead = False

    async def stop(request):
        nonlocal is_dead
        is_dead |= fault == "death" and is_last_capture(request)
        if is_dead:
            raise Interruption
        await stall(request)

    stall = once(is_last_capture, lambda: asyncio.sleep(12))
    async with circulating(scene.client) as times:
        with suppress(Interruption):
            await scene.create(also(stop))
        await asyncio.sleep(settlement_hold.HOLD_S + 1 if is_dead else 0)
        times.append(now())
    assert 1 < max(later - earlier for earlier, later in pairwise(times)) < 6
    if not is_dead:
        assert await restored_jobs(scene) == set(JOBS)


@pytest.mark.longer
@with_backups(nodes=3)
async def test_a_backup_warns_while_a_node_cannot_hold_settlements(scene):
    async def unimplemented(_request):
        raise PeerError("UNIMPLEMENTED", "it runs the previous release")

    await scene.client.routing.declare_queue("a")
    await produce(scene.client, "a", JOBS)
    for broker in scene.cluster.brokers():
        served = broker.cluster.calls._served
        served["backup.hold_settlements"] = served["backup.hold_settlements"][0], unimplemented
    creation = BackupCreation(HookedCalls(scene.client), scene.store, Pace(0), TransferProgress())
    scene.backup = await creation.run()
    assert "take another one after the upgrade" in creation.warnings[0]
    assert await restored_jobs(scene, ["a"]) == set(JOBS)
