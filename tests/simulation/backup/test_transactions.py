"""A restore has every transaction entirely or not at all."""

import asyncio
from random import Random

import pytest

from node.base.rpc.backup_methods import HOLD_COMMITS
from node.base.rpc.errors import RequestRefused
from node.cli.backup.commit_hold import HOLD_S
from node.v1 import backup_pb2 as pb
from quorumq.errors import TransactionAborted
from tests.conformance.delivery_backends import ClusterBackend
from tests.integration.backups import HookedCalls, Interruption, produce, pull, values
from tests.simulation.backup.harness import drain, is_capture, once, with_backups
from tests.simulation.cluster import SimCluster
from tests.simulation.coordinator.harness import (
    COMMIT,
    at_rest,
    internal_topic,
    leading_node,
    machines,
    records,
)
from tests.simulation.coordinator.harness import Client as Steps


async def topics(client, *names):
    for name in names:
        await client.admin.create_topic(name, partitions=1)


async def commit(client, value, *names):
    async with client.transaction() as tx:
        for name in names or ("a", "b"):
            tx.send(name, value)


def is_hold(request):
    return isinstance(request, pb.HoldCommitsRequest) and request.duration_ms > 0


def is_settlement_hold(request):
    return isinstance(request, pb.HoldSettlementsRequest)


def is_late_capture(request):
    return is_capture(request) and request.holds_letters


async def assert_whole(scene, *names):
    async with scene.restored() as client:
        first, *others = [await values(client, name) for name in names or ("a", "b")]
    assert all(other == first for other in others), (first, others)
    return first


@pytest.mark.longer
@pytest.mark.parametrize("order", [("out", "jobs"), ("jobs", "out")])
@with_backups
async def test_a_commit_between_two_captures_is_restored_with_its_inputs(scene, *, order):
    client = scene.client
    await topics(client, *order)
    await client.admin.create_subscription("jobs", "queue", kind="queue")
    await client.admin.create_subscription("jobs", "stream", kind="stream")
    await produce(client, "jobs", [b"done", b"left"])

    async def process():
        async with client.transaction() as tx:
            tx.ack(*await pull(client, "jobs", "queue", 1))
            tx.set_positions("jobs", "stream", {0: 1})
            tx.send("out", b"result")

    await scene.create(await scene.between(*order, process))
    async with scene.restored() as restored:
        assert await values(restored, "out") == [b"result"]
        assert await drain(restored, "jobs") == [b"left"]
        stream = await restored.admin.describe_subscription("jobs", "stream")
        assert stream.partitions[0].ack_floor == 1


@pytest.mark.longer
@with_backups
async def test_an_open_transaction_is_absent_until_a_backup_after_its_commit(scene):
    client = scene.client
    await topics(client, "a")
    kept, lost = client.transaction(), client.transaction()
    await produce(client, "a", [b"before"])
    for tx, value in (kept, b"kept"), (lost, b"lost"):
        await tx.start()
        tx.send("a", value)
        await tx.flush()
        await produce(client, "a", [b"behind"] * (tx is kept))
    await scene.create()
    assert scene.backup.topics[0].partitions[0].records == 2
    assert await assert_whole(scene, "a") == [b"before", b"behind"]
    await kept.commit()
    await lost.abort()
    await asyncio.sleep(60)  # The aborted record is reclaimed.
    requests = []

    async def note(request):
        requests.append(type(request))

    await scene.create(note)
    assert pb.ExportRecordsRequest not in requests
    async with scene.restored() as restored:
        assert await values(restored, "a") == [b"before", b"kept", b"behind"]
        await commit(restored, b"after", "a")
        assert (await values(restored, "a"))[-1] == b"after"
        # Backups of the restored topic are incremental too.
        scene.client = restored
        await scene.create()
        requests.clear()
        await scene.create(note)
        assert pb.ExportRecordsRequest not in requests


@pytest.mark.longer
@with_backups
async def test_prepared_records_are_restored_without_a_failed_attempt(scene):
    client = scene.client
    await topics(client, "a", "jobs")
    await client.admin.create_subscription("jobs", "queue", kind="queue", failed_attempts_max=1)
    await produce(client, "jobs", [b"job"])
    await commit(client, b"first", "a")
    job, commits = (await pull(client, "jobs", "queue", 1))[0], []

    async def process():
        async with client.transaction() as tx:
            tx.ack(job)
            tx.send("a", b"result")

    def is_prepared():
        return any(one.prepared for m in machines(scene.cluster) for one in m.queues)

    async def prepare():
        commits.append(asyncio.create_task(process()))
        await scene.cluster.until(is_prepared, "a prepared record", within_s=5)
        await client.admin.alter_topic("jobs", partitions=2)  # It is captured again.

    has_held = False

    def is_held(request):
        nonlocal has_held
        has_held |= is_hold(request)
        return has_held and not is_hold(request)

    await scene.create(once(is_held, prepare))
    await commits[0]
    assert await values(client, "a") == [b"first", b"result"]
    async with scene.restored() as restored:
        assert await values(restored, "a") == [b"first"]
        assert await drain(restored, "jobs") == [b"job"]


async def pause_beyond_the_hold(scene):
    scene.is_frozen = True
    await asyncio.sleep(HOLD_S + 2)
    scene.is_frozen = False


async def crash_a_coordinator(scene):
    node = leading_node(scene.cluster, internal_topic(scene.cluster).group_ids[0])
    await node.crash()
    await asyncio.sleep(3)
    node.start()


async def lose_the_hold(scene):
    """The coordinators forget it before it expires, as after a forced recovery."""
    request = pb.HoldCommitsRequest(holder=scene.holder, has_coordinators=True)
    await HookedCalls(scene.client).call(HOLD_COMMITS, request)
    await asyncio.sleep(1)


@pytest.mark.longer
@pytest.mark.parametrize("event", [pause_beyond_the_hold, crash_a_coordinator, lose_the_hold])
def test_transactions_that_never_pause_are_restored_whole(event):
    async def scenario(scene):
        await topics(scene.client, "a", "b")
        await commit(scene.client, b"first")
        scene.is_frozen, is_done, b_id = False, False, await scene.topic_id("b")

        async def traffic():
            for number in range(10_000):
                if is_done:
                    return
                try:
                    await commit(scene.client, b"%d" % number)
                except TransactionAborted:
                    assert event is crash_a_coordinator
                await asyncio.sleep(0.3)

        async def happen():
            await event(scene)
            has_happened.set()

        has_happened = asyncio.Event()
        act = once(lambda r: is_late_capture(r) and r.place.topic_id == b_id, happen)

        async def hook(request):
            if is_hold(request):
                await asyncio.sleep(0.7)  # Both topics change after their captures.
                scene.holder = request.holder
            if is_capture(request) and request.place.topic_id == b_id:
                await asyncio.sleep(0.7)
            await act(request)
            while scene.is_frozen:  # noqa: ASYNC110
                await asyncio.sleep(0.5)

        sending = asyncio.create_task(traffic())
        await scene.create(hook)
        is_done = True
        await sending
        assert has_happened.is_set()
        assert len(await assert_whole(scene)) > 1

    with_backups.run(scenario, nodes=3 if event is crash_a_coordinator else 1)


@pytest.mark.longer
@pytest.mark.parametrize("is_first", [True, False])
@with_backups
async def test_a_topic_that_appears_during_the_backup_has_no_part_of_a_later_transaction(
    scene, *, is_first
):
    await topics(scene.client, "a", "b")
    if not is_first:
        await commit(scene.client, b"first", "b")
    known, commits = {await scene.topic_id(name) for name in "ab"}, []

    async def begin_commit():
        commits.append(asyncio.create_task(commit(scene.client, b"new", "a", "c")))
        await asyncio.wait(commits, timeout=5)

    create = once(is_capture, lambda: topics(scene.client, "c"))
    send = once(lambda r: is_capture(r) and r.place.topic_id not in known, begin_commit)

    async def hook(request):
        await create(request)
        await send(request)

    await scene.create(hook)
    await commits[0]
    assert await assert_whole(scene, "a", "c") == [b"new"] * is_first


@pytest.mark.longer
@with_backups
async def test_commits_continue_after_the_backup_has_died(scene):
    await topics(scene.client, "a", "b")
    await commit(scene.client, b"first")
    is_dead = False

    async def die(request):
        nonlocal is_dead
        if is_dead:
            raise Interruption
        is_dead = is_hold(request)

    with pytest.raises(Interruption):
        await scene.create(die)
    loop = asyncio.get_running_loop()
    began = loop.time()
    await commit(scene.client, b"second")
    assert HOLD_S / 2 < loop.time() - began < HOLD_S + 2
    await at_rest(scene.cluster)


@pytest.mark.longer
@with_backups
async def test_a_producer_from_before_the_restore_cannot_commit(scene):
    await topics(scene.client, "a")
    old = Steps(scene.cluster)
    owners = {"producer": await old.open()}, {"session": "s"}
    for owner in owners:
        await old.run(records("a", b"early"), **owner)
    await scene.create()
    cluster = SimCluster(Random(2), nodes=1)
    await cluster.start()
    async with await ClusterBackend(cluster).connect() as client:
        await scene.restore(client)
        await Steps(cluster).open()
        for owner in owners:
            with pytest.raises(RequestRefused, match=r"TRANSACTION_ABORTED|OUTCOME_UNKNOWN"):
                await Steps(cluster).run(records("a", b"late"), step=1, end=COMMIT, **owner)
        assert await values(client, "a") == []
    await cluster.close()


@pytest.mark.parametrize("is_during_hold", [False, pytest.param(True, marks=pytest.mark.longer)])
@with_backups
async def test_a_dead_letter_is_restored_only_with_the_rest_of_its_transaction(
    scene, *, is_during_hold
):
    client, seen = scene.client, set()
    await topics(client, "jobs", "dead")
    await client.admin.create_subscription("jobs", "queue", kind="queue", dead_letter_topic="dead")

    async def commit_and_reject():
        async with client.transaction() as tx:
            tx.send("jobs", b"rejected")
            tx.send("jobs", b"waiting")
        (job,) = await client.pull("jobs", "queue")
        await client.settle([job.receipt], "dead_letter")
        await asyncio.sleep(1)

    async def commit_and_acknowledge():
        await commit(client, b"earlier", "jobs")
        await client.settle([one.receipt for one in await client.pull("jobs", "queue")])

    first = commit_and_acknowledge if is_during_hold else commit_and_reject
    between = await scene.between("jobs", "dead", first)

    async def hook(request):
        await between(request)
        if is_late_capture(request):
            seen.add("captured")
        elif is_during_hold and seen == {"captured"} and not is_settlement_hold(request):
            seen.add("committed")
            await commit_and_reject()

    await scene.create(hook)
    async with scene.restored() as restored:
        assert await values(restored, "dead") == [b"rejected"]
        assert await drain(restored, "jobs") == [b"waiting"]
