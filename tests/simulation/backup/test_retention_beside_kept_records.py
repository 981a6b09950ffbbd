"""A kept dead letter or a delayed record keeps only itself beyond the retention."""

import asyncio

import pytest

from node.partition.cleanup.due_trims import RetentionRules
from node.store.replica.due_commands import count_due_records
from node.v1 import backup_pb2 as pb
from quorumq import RecordOptions
from tests.integration.backups import produce, pull, values
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS
from tests.simulation.tiering.duty_harness import with_tiering
from tests.tiers import tiered

pytestmark = pytest.mark.longer

VALUES = [b"customer %02d " % number * 30 for number in range(12)]
KEPT = VALUES[3]
BY_AGE = {"retention_ms": 20_000}
CONSUMED = {"retention_consumed": True}
WITH_BACKLOG = BY_AGE | {"retention_keeps_backlog": True}

without_tail = with_backups(host={"tail_bytes_max": 0, "trimmed_bytes_max": 0})


async def create(client, *queues, **config):
    await client.admin.create_topic("t", **config)
    for name in ("queue", *queues):
        await client.admin.create_subscription("t", name, kind="queue")


async def keep_one(client, how="letter"):
    """Stores two batches, and settles all but KEPT, which is given up or delayed."""
    async with client.producer("t") as producer:
        for value in VALUES[:8]:
            is_delayed = how == "delay" and value == KEPT
            producer.send(value, options=RecordOptions(delay_ms=86_400_000) if is_delayed else None)
    await produce(client, "t", VALUES[8:])
    pulled = await pull(client, "t", "queue", len(VALUES) - (how == "delay"))
    if how == "letter":
        await client.settle([pulled.pop(VALUES.index(KEPT)).receipt], "dead_letter")
    await client.settle([one.receipt for one in pulled], "ack")


def found_in(files):
    content = b"".join(files)
    return [value for value in VALUES if value in content]


def on_disk(cluster):
    return found_in(bytes(value) for _, value in cluster.brokers()[0].engine.scan(b"", b"\xff"))


def leader_store(cluster):
    catalog = cluster.brokers()[0].catalog
    return cluster.leader(catalog.topic_by_name("default/t").group_ids[0]).store


@PLACEMENTS
@pytest.mark.parametrize("how", ["letter", "delay"])
@pytest.mark.parametrize("retention", tiered([BY_AGE, CONSUMED, WITH_BACKLOG]))
@with_backups
async def test_the_other_records_leave_readers_and_backups(scene, *, placement, how, retention):
    await create(scene.client, placement=placement, **retention)
    await keep_one(scene.client, how)
    await asyncio.sleep(40)
    assert await values(scene.client, "t") == [KEPT]
    await scene.create()
    assert found_in(map(scene.store.get, scene.backup.files())) == [KEPT]
    async with scene.restored() as client:
        assert await values(client, "t") == [KEPT]
        await client.send("t", b"next")
        assert await drain(client, "t") == [b"next"]


@PLACEMENTS
@without_tail
async def test_the_other_records_leave_the_disk_and_the_last_trim_takes_all(scene, *, placement):
    client = scene.client
    await create(client, placement=placement, **CONSUMED)
    await keep_one(client)
    for count in (1, 2, 1, 3):  # Some of these become holes, and the last of each does not.
        for _ in range(count):
            await client.send("t", b"later")
        await drain(client, "t")
        await asyncio.sleep(20)
    assert await values(client, "t") == [KEPT]
    assert on_disk(scene.cluster) == [KEPT]
    assert len(leader_store(scene.cluster).machine.holes) == 1
    await client.admin.redrive("t", kept_by="queue")
    assert await drain(client, "t") == [KEPT]
    await asyncio.sleep(20)
    assert leader_store(scene.cluster).stored_bytes() == 0


@PLACEMENTS
@with_backups
async def test_unread_records_expire_as_counted_beforehand(scene, *, placement):
    client = scene.client
    await create(client, "idle", placement=placement)
    await keep_one(client)
    await asyncio.sleep(2)
    await client.admin.describe_subscription("t", "idle")
    store = leader_store(scene.cluster)
    rules = RetentionRules(cutoff_ms=store.stamp().wall_time_ms - 1_000)
    assert await count_due_records(store, rules) == len(VALUES) - 1
    await client.admin.alter_topic("t", retention_ms=1_000, allow_data_loss=True)
    await asyncio.sleep(20)
    account = (await client.admin.describe_subscription("t", "idle")).account
    assert (account.removed, account.waiting, account.unaccounted) == (len(VALUES) - 1, 1, 0)
    assert await drain(client, "t", name="idle") == [KEPT]


@pytest.mark.exhaustive
@with_backups
async def test_an_old_letter_does_not_delay_the_retention_of_an_idle_queue(scene):
    await create(scene.client, placement="shared", retention_ms=100_000)
    await keep_one(scene.client)
    await asyncio.sleep(400)
    await scene.client.send("t", b"later")
    await drain(scene.client, "t")
    await asyncio.sleep(130)
    assert await values(scene.client, "t") == [KEPT]


@with_backups
async def test_a_backup_reuses_the_records_after_those_that_have_expired(scene):
    async def note(request):
        if isinstance(request, pb.ExportRecordsRequest):
            offsets.append(request.first_offset)

    offsets = []
    await create(scene.client, placement="dedicated", **CONSUMED)
    await keep_one(scene.client)
    await scene.client.send("t", b"backlog")
    await asyncio.sleep(20)
    await scene.create()
    await scene.create(note)
    assert offsets == [0]


@PLACEMENTS
@pytest.mark.parametrize("is_late", tiered([False, True]))
@two_sites(nodes=1)
async def test_a_standby_has_only_the_letter(source, standby, *, placement, is_late):
    if not is_late:
        await standby.mirror()
    await create(source.client, "idle", placement=placement, **BY_AGE)
    await keep_one(source.client)
    await asyncio.sleep(40)
    if is_late:
        await standby.mirror()
    for value in (b"expires", b"stays"):
        await asyncio.sleep(40)
        await source.client.send("t", value)
    await standby.caught_up()
    assert await values(standby.client, "t") == [KEPT, b"stays"]
    await standby.promote()
    assert await drain(standby.client, "t", name="idle") == [KEPT, b"stays"]


@pytest.mark.parametrize("how", ["letter", "delay"])
@with_tiering(nodes=1)
async def test_offloaded_records_expire_too(scene, *, how):
    await create(scene.client, local_retention_bytes=8_000, retention_ms=60_000)
    scene.follow()
    await keep_one(scene.client, how)
    await scene.send(30)
    await scene.offloaded()
    assert len(scene.used()) > 2
    await scene.restart(scene.leader_node(), scene.store)  # This empties the cache.
    await asyncio.sleep(90)
    assert await scene.read() == [KEPT]
    await scene.collected()
    assert len(scene.stored()) == 1
