"""Backs up and restores shared topics in packs, which a cluster uses from its 65th one on."""

import asyncio
import json
from itertools import count
from random import Random

import pytest

from node.cli.backup import cut, manifest, reader, small_topics, upload
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.prune import prune
from node.cli.backup.transfer import TransferProgress
from node.cli.backup.upload import unfinished_topics
from node.cli.backup.verify import compare, verify
from node.messaging.backup import exporter, shared_exporter
from node.store.replica import transfers
from node.v1 import backup_pb2 as pb
from quorumq import QuorumqError
from tests.conformance.delivery_backends import ClusterBackend
from tests.integration.backups import HookedCalls, Interruption, produce, pull, values
from tests.simulation.backup.harness import BackupScene, drain, once, with_backups
from tests.simulation.cluster import SimCluster
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import restart_all, until_parked
from tests.tiers import tiered

NAMES = [f"q{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def small_packs(monkeypatch):
    monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    monkeypatch.setattr(small_topics, "PACK_TOPICS", 2)
    monkeypatch.setattr(upload, "REQUEST_TOPICS", 2)
    monkeypatch.setattr(shared_exporter, "SMALL_BYTES_MAX", 4_000)


async def declare(client, name, **settings):
    await client.routing.declare_queue(name, placement="shared", **settings)


async def fill(client):
    for name in NAMES:
        await declare(client, name)
        await produce(client, name, [name.encode()])


async def assert_filled(client):
    found = await asyncio.gather(*(drain(client, name) for name in NAMES))
    assert found == [[name.encode()] for name in NAMES]


async def in_order(scene, early, late, action):
    """Returns a hook that acts after the first copy of one queue and before that of another. They
    must be in different groups."""
    catalog = scene.cluster.brokers()[0].catalog
    early, late = (catalog.topic_by_name(f"default/{name}") for name in (early, late))
    assert catalog.host_of(early.group_ids[0]) != catalog.host_of(late.group_ids[0])

    async def act():
        await asyncio.sleep(1)
        await action()

    return once(
        lambda r: isinstance(r, pb.ExportInstancesRequest) and late.number in r.numbers, act
    )


@pytest.mark.exhaustive
@with_backups
async def test_a_whole_backup_restores_small_and_large_queues_into_a_larger_cluster(scene):
    routing = scene.client.routing
    await fill(scene.client)
    await declare(scene.client, "large")
    await produce(scene.client, "large", [b"x" * 5_000])
    await routing.declare_exchange("dlx", "fanout", durable=False)
    await declare(scene.client, "a:b", dead_letter_exchange="dlx")
    await routing.bind("amq.fanout", queue="a:b")
    await routing.bind("dlx", queue="q0")
    await scene.create()
    assert [topic.name for topic in scene.backup.topics] == ["default/large"]
    assert (scene.backup.packed_topics, scene.backup.packed_records) == (9, 8)
    stored = scene.store.get(manifest.manifest_name(scene.backup.backup_id))
    assert json.loads(stored)["format"] == 2
    scene.backup = reader.find_backup(scene.store, None, ["default/q3"])
    async with scene.restored(nodes=3) as client:
        await assert_filled(client)
        assert await drain(client, "large") == [b"x" * 5_000]
        await client.routing.publish("amq.fanout", b"routed")
        topic = (await client.routing.get_queue("a:b")).topic
        assert await drain(client, topic, "dead_letter") == [b"routed"]
        assert await drain(client, "q0") == [b"routed"]
        calls = HookedCalls(client)
        assert (await calls.catalog(("topics",))).shared_factor == 3
        assert [len(page) async for page in calls.shared_topics()] == [10]


@pytest.mark.longer
@with_backups
async def test_the_command_of_an_older_release_saves_shared_queues_as_dedicated_ones(
    scene, *, monkeypatch
):
    async def as_older_command(request):
        if isinstance(request, pb.ExportCatalogRequest):
            request.omits_shared = False

    await fill(scene.client)
    await scene.create(as_older_command)
    stored = scene.store.get(manifest.manifest_name(scene.backup.backup_id))
    assert json.loads(stored)["format"] == 1
    async with scene.restored() as client:
        await assert_filled(client)
    monkeypatch.setattr(exporter, "TOPICS_MAX", len(NAMES) - 1)
    with pytest.raises(QuorumqError, match="upgrade it"):
        await scene.create(as_older_command)


@pytest.mark.exhaustive
@with_redis
async def test_streams_keep_their_ids_groups_and_deadlines(cluster):
    redis = cluster.connect(1)
    for key in ("kept", "expiring"):
        await redis.call("XADD", key, "5-1", "f", "v")
    await redis.call("XGROUP", "CREATE", "kept", "g", 0)
    await redis.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "kept", ">")
    await redis.call("EXPIRE", "expiring", 100)
    async with await ClusterBackend(cluster).connect() as client:
        scene = BackupScene(cluster, client)
        await scene.create()
        assert scene.backup.packed_topics == 2
        await redis.call("DEL", "kept", "expiring")
        await scene.restore(client)
    assert await redis.call("XRANGE", "kept", "-", "+") == [[b"5-1", [b"f", b"v"]]]
    assert (await redis.call("XPENDING", "kept", "g"))[0] == 1
    assert 0 < await redis.call("TTL", "expiring") <= 100
    await asyncio.sleep(110)
    assert cluster.brokers()[0].catalog.shared.counters.topics == 1


@pytest.mark.longer
@with_backups
async def test_single_queues_are_restored_from_packs(scene):
    client = scene.client
    await fill(client)
    await declare(client, "jobs", dead_letter_exchange="", dead_letter_routing_key="q1")
    await scene.create()
    with pytest.raises(BackupFailed, match="has a topic default/q2"):
        await scene.restore(client, {"q1": "q2"})
    with pytest.raises(BackupFailed, match="needs a cluster without topics"):
        await scene.restore(client)
    assert await scene.restore(client, {"q1": "copy", "jobs": "one"}) == []
    assert await drain(client, "copy") == [b"q1"]
    await client.routing.delete_queue("q1")
    (warning,) = await scene.restore(client, {"jobs": "two"})
    assert "lacks the dead-letter target default/q1" in warning


@pytest.mark.longer
@with_backups
async def test_packs_are_reused_pruned_verified_and_compared(scene):
    store, calls = scene.store, HookedCalls(scene.client)
    await fill(scene.client)
    await until_parked(scene.cluster)
    await scene.create()
    first = scene.backup
    await produce(scene.client, "q0", [b"more"])
    await asyncio.sleep(0.1)
    await scene.create()
    backup = scene.backup
    (changed,) = set(backup.packs) - set(first.packs)
    assert len(backup.packs) > 1
    await prune(store, None, [first.backup_id])
    assert set(store.files("blobs/")) == backup.files()
    await verify(store, backup, [], TransferProgress())
    catalog = reader.read_catalog(store, backup)
    await compare(calls, store, backup, catalog)
    backup.packs.remove(changed)
    object.__setattr__(backup, "began_at_ms", 1 << 50)  # The simulator has its own clock.
    with pytest.raises(BackupDamaged, match=r"it lacks .*topic default/q0"):
        await compare(calls, store, backup, catalog)
    store.delete(backup.packs[0].instances)
    with pytest.raises(BackupDamaged, match=f"{backup.packs[0].instances} is missing"):
        await verify(store, backup, [], TransferProgress())


@pytest.mark.longer
@pytest.mark.parametrize("step", [pb.ImportInstancesRequest, pb.EndSharedRestoreRequest])
@with_backups
async def test_an_interrupted_restore_is_aborted_or_resumed(scene, *, step):
    await fill(scene.client)
    await scene.create()
    cluster = SimCluster(Random(2), nodes=1)
    await cluster.start()

    async def interrupt(client):
        seen = count()

        async def die(request):
            if isinstance(request, step) and next(seen):
                await asyncio.sleep(1)
                raise Interruption

        with pytest.raises(Interruption):
            await scene.restore(client, before=die)

    async with await ClusterBackend(cluster).connect() as client:
        await interrupt(client)
        hidden = await unfinished_topics(HookedCalls(client))
        visible = len(await client.routing.list_queues())
        assert visible == (2 if step is pb.EndSharedRestoreRequest else 0)
        assert len(hidden.names) > 2
        await hidden.discard(HookedCalls(client))
        assert cluster.brokers()[0].catalog.shared.counters.topics == visible
        await interrupt(client)
        await scene.restore(client)
        await assert_filled(client)
    await cluster.close()


@pytest.mark.longer
@pytest.mark.parametrize("trouble", tiered([None, "restart", "overflow", "growth"], longer=3))
def test_a_letter_that_moves_between_two_packs_is_restored(monkeypatch, trouble):
    async def scenario(scene):
        client, job = scene.client, b"job" * (2_000 if trouble == "growth" else 1)
        await declare(client, "failed")
        await declare(client, "jobs", dead_letter_exchange="", dead_letter_routing_key="failed")

        async def reject():
            await produce(client, "jobs", [job])
            assert await drain(client, "jobs", "dead_letter") == [job]
            if trouble == "restart":
                await restart_all(scene.cluster)

        await scene.create(await in_order(scene, "failed", "jobs", reject))
        async with scene.restored() as restored:
            assert await drain(restored, "failed") == [job]

    if trouble == "overflow":
        monkeypatch.setattr(transfers, "INSTANCES_MAX", 0)
    monkeypatch.setattr(cut, "_CATCH_UPS_MAX", 1)
    with_backups.run(scenario)


@pytest.mark.longer
@with_backups
async def test_transactions_that_never_pause_are_restored_whole(scene):
    client = scene.client
    await fill(client)

    async def traffic():
        for number in count():
            async with client.transaction() as tx:
                for name in NAMES:
                    tx.send(name, b"%d" % number)
            await asyncio.sleep(0.2)

    async def slow(request):
        await asyncio.sleep(0.3 * isinstance(request, pb.ExportInstancesRequest))

    sending = asyncio.create_task(traffic())
    await scene.create(slow)
    sending.cancel()
    async with scene.restored() as restored:
        first, *others = [(await values(restored, name))[1:] for name in NAMES]
    assert first
    assert others == [first] * len(others)


@pytest.mark.longer
@with_backups
async def test_aborted_and_settled_records_stay_gone(scene):
    client = scene.client
    await declare(client, "jobs")
    await produce(client, "jobs", [b"done", b"leased"])
    done, _ = await pull(client, "jobs", "queue", 2, lease_ms=600_000)
    await client.settle([done.receipt])
    for is_aborted in (True, False):
        tx = client.transaction()
        await tx.start()
        tx.send("jobs", b"lost")
        await tx.flush()
        await produce(client, "jobs", [b"kept"])
        if is_aborted:
            await tx.abort()
            await asyncio.sleep(60)
    await scene.create()
    assert scene.backup.packed_topics == 1
    async with scene.restored() as restored:
        assert await drain(restored, "jobs") == [b"leased", b"kept", b"kept"]


@pytest.mark.longer
@with_backups
async def test_queues_that_are_replaced_or_moved_during_the_backup_are_restored_once(scene):
    client = scene.client
    await fill(client)

    async def change():
        await client.routing.delete_queue("q0")
        await declare(client, "q0")
        await produce(client, "q0", [b"q0"])
        await client.admin.alter_topic("q1", partitions=2)

    await scene.create(await in_order(scene, "q0", "q1", change))
    assert scene.left_out == ["a set of 1 small shared topics was deleted during the backup"]
    assert [len(topic.partitions) for topic in scene.backup.topics] == [2]
    async with scene.restored() as restored:
        await assert_filled(restored)


@with_backups
async def test_a_queue_that_was_deleted_before_the_backup_is_not_reported(scene):
    """Its group still remembers the transaction, as it does that of the queue's successor."""
    client, catalog = scene.client, scene.cluster.brokers()[0].catalog

    async def create():
        await declare(client, "jobs")
        async with client.transaction() as tx:
            tx.send("jobs", b"job")
        return catalog.host_of(catalog.topic_by_name("default/jobs").group_ids[0])

    used = set()
    while (group_id := await create()) not in used:
        used.add(group_id)
        await client.routing.delete_queue("jobs")
    await scene.create()
    assert scene.left_out == []
    assert (scene.backup.packed_topics, scene.backup.packed_records) == (1, 1)


@pytest.mark.longer
@pytest.mark.parametrize("step", [pb.ExportStateRequest, pb.ExportRecordsRequest])
def test_a_queue_that_moves_while_its_capture_is_copied_keeps_its_records(monkeypatch, step):
    """After an abort, records that a capture does not show would be taken for aborted ones."""
    monkeypatch.setattr(small_topics, "LISTED_MAX", 1)

    async def scenario(scene):
        client = scene.client
        await declare(client, "jobs")
        tx = client.transaction()
        await tx.start()
        tx.send("jobs", b"lost")
        await tx.flush()
        await tx.abort()
        await produce(client, "jobs", [b"kept"])

        async def move():
            await client.admin.alter_topic("jobs", placement="dedicated")

        await scene.create(once(lambda request: isinstance(request, step), move))
        async with scene.restored() as restored:
            assert await drain(restored, "jobs") == [b"kept"]

    with_backups.run(scenario)


@pytest.mark.longer
@with_backups
async def test_a_packed_queue_keeps_its_schedules(scene):
    await declare(scene.client, "q")
    await scene.client.schedules.create_schedule(b"later", queue="q", delay_ms=20_000)
    await scene.create()
    assert scene.backup.packed_topics == 1
    async with scene.restored() as client:
        await asyncio.sleep(25)
        assert await drain(client, "q") == [b"later"]


@with_redis(nodes=1)
async def test_a_name_that_passes_to_another_stream_during_the_backup_is_stored_once(cluster):
    redis = cluster.connect(1)
    for key in ("live", "next"):
        await redis.call("XADD", key, "1-1", "f", key)
    number = cluster.brokers()[0].catalog.topic_by_name("default/next").number

    def reads_its_rows(request):
        return isinstance(request, pb.ExportTopicsRequest) and number in request.numbers

    async def rename():
        await asyncio.sleep(1)
        assert await redis.call("RENAME", "next", "live") in ("OK", b"OK")

    async with await ClusterBackend(cluster).connect() as client:
        scene = BackupScene(cluster, client)
        await scene.create(once(reads_its_rows, rename))
        assert scene.backup.packed_topics == 1
        await redis.call("DEL", "live")
        await scene.restore(client)
    assert await redis.call("XRANGE", "live", "-", "+") == [[b"1-1", [b"f", b"next"]]]


@pytest.mark.longer
@with_backups
async def test_import_requests_that_arrive_twice_at_once_store_each_record_once(
    scene, *, monkeypatch
):
    call = HookedCalls.call
    repeated = set()

    async def twice(self, method, request):
        if not isinstance(request, pb.ImportPartitionRequest | pb.ImportInstancesRequest):
            return await call(self, method, request)
        repeated.add(type(request))
        return (await asyncio.gather(call(self, method, request), call(self, method, request)))[1]

    await fill(scene.client)
    await declare(scene.client, "large")
    await produce(scene.client, "large", [b"x" * 5_000])
    await scene.create()
    monkeypatch.setattr(HookedCalls, "call", twice)
    async with scene.restored() as client:
        await assert_filled(client)
        assert await drain(client, "large") == [b"x" * 5_000]
    assert len(repeated) == 2
