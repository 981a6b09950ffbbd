"""A backup contains what the catalog held, or says what it lacks."""

import asyncio
import hashlib
from dataclasses import replace
from itertools import count

import pytest

from node.cli.backup import inventory, manifest, reader
from node.cli.backup.cut import ConsistentCut
from node.cli.backup.errors import BackupDamaged
from node.cli.backup.transfer import TransferProgress
from node.cli.backup.verify import verify
from node.messaging.backup.captures import Captures
from node.v1 import backup_pb2 as pb
from tests.integration.backups import HookedCalls, produce, values
from tests.simulation.backup.harness import drain, is_capture, is_release, once, with_backups
from tests.tiers import tiered


async def declare_all(client):
    await client.admin.create_topic("orders", partitions=3)
    await client.admin.create_topic("dead")
    await client.admin.create_subscription("orders", "work", kind="queue", dead_letter_topic="dead")
    await client.routing.declare_exchange("dlx")
    await client.routing.declare_queue("a:b", dead_letter_exchange="dlx")
    await client.routing.bind("amq.topic", queue="a:b", routing_key="x.#")


def without(scene, table, *, keeps_inventory=True):
    """Returns a well-formed backup that lacks the first row of a table."""
    rows = reader.read_catalog(scene.store, scene.backup)
    del getattr(rows, table)[0]
    if not keeps_inventory:
        rows = inventory.kept_rows(rows)
        rows.ClearField("inventory")
    data = rows.SerializeToString()
    name = manifest.blob_name(len(data), hashlib.sha256(data).hexdigest())
    scene.store.put(name, data)
    return replace(scene.backup, catalog=name, topics=scene.backup.topics[table == "topics" :])


async def check(scene, backup):
    await verify(scene.store, backup, backup.topics, TransferProgress())


async def compare(scene, backup):
    live = await HookedCalls(scene.client).steady_catalog()
    inventory.check_against_cluster(backup, reader.read_catalog(scene.store, backup), live.rows)


@with_backups
async def test_verify_names_whatever_is_missing(scene):
    await declare_all(scene.client)
    await scene.create()
    await check(scene, scene.backup)
    orders, dead, queue = scene.backup.topics
    short = replace(orders, partitions=orders.partitions[:1])
    for backup, lacks in (
        (without(scene, "topics"), "topic default/orders; subscription work of default/orders"),
        (without(scene, "subscriptions"), "subscription work of default/orders"),
        (without(scene, "objects"), "queue default/a:b"),
        (without(scene, "exchanges"), "exchange default/dlx; dead-letter target default/dlx"),
        (without(scene, "bindings"), "binding from default/amq.topic to a:b with key 'x.#'"),
        (
            replace(scene.backup, topics=[short, dead, queue]),
            "2 of the 3 partitions of topic default/orders",
        ),
        (
            replace(scene.backup, topics=[orders, queue]),
            "topic default/dead; dead-letter target default/dead of subscription work",
        ),
    ):
        with pytest.raises(BackupDamaged, match=f"is incomplete.* it lacks {lacks}"):
            await check(scene, backup)


@with_backups
async def test_the_cluster_exposes_an_incomplete_backup_that_has_no_inventory(scene):
    await declare_all(scene.client)
    await scene.create()
    await scene.restore(scene.client, {"dead": "restored-later"})
    await scene.client.admin.alter_topic("dead", partitions=2)
    await scene.client.routing.declare_exchange("later")
    await scene.client.routing.bind("later", queue="a:b")
    await scene.client.admin.create_subscription("dead", "later", kind="queue")
    await scene.client.admin.create_topic("later")
    await compare(scene, scene.backup)

    live = (await HookedCalls(scene.client).catalog()).rows
    began_at_ms = live.subscriptions[-1].created_at_ms  # This is the simulator's clock.
    old = replace(without(scene, "topics", keeps_inventory=False), began_at_ms=began_at_ms)
    await check(scene, old)
    lacks = "it lacks topic default/orders; subscription work of default/orders$"
    with pytest.raises(BackupDamaged, match=lacks):
        await compare(scene, old)


def test_create_writes_no_manifest_if_a_partition_was_not_copied(monkeypatch):
    copy = ConsistentCut.copy

    async def copy_and_lose_one(cut, first):
        catalog = await copy(cut, first)
        del cut.copied[catalog.rows.topics[0].topic_id, 1]
        return catalog

    monkeypatch.setattr(ConsistentCut, "copy", copy_and_lose_one)

    async def scenario(scene):
        await declare_all(scene.client)
        with pytest.raises(BackupDamaged, match="1 of the 3 partitions of topic default/orders"):
            await scene.create()
        assert manifest.backup_ids(scene.store) == []

    with_backups.run(scenario)


def reads(table, number=1):
    """Returns a condition that holds for the n-th read of a table of the catalog."""
    seen = count(1)
    return lambda request: getattr(request, "table", "") == table and next(seen) == number


def is_check(request):
    return isinstance(request, pb.InspectPartitionRequest) and not request.capture_id


@pytest.mark.longer
@pytest.mark.parametrize("step", tiered(["capture", "copied", "catalog", "check"], longer=3))
@with_backups
async def test_a_topic_that_is_deleted_and_created_again_is_reported_and_included(scene, *, step):
    client = scene.client
    await client.admin.create_topic("orders")
    await produce(client, "orders", [b"old"])

    async def replace_topic():
        await client.admin.delete_topic("orders")
        await client.admin.create_topic("orders", partitions=2)
        await produce(client, "orders", [b"new"])

    steps = {"capture": is_capture, "copied": is_release, "check": is_check}
    await scene.create(once(steps.get(step) or reads("objects", 2), replace_topic))
    assert scene.left_out == ["topic default/orders was deleted during the backup"]
    await compare(scene, scene.backup)
    async with scene.restored() as restored:
        assert await values(restored, "orders") == [b"new"]


@pytest.mark.longer
@with_backups
async def test_changes_of_the_catalog_during_a_backup_are_restored_or_reported(scene):
    admin, routing = scene.client.admin, scene.client.routing
    await declare_all(scene.client)
    await produce(scene.client, "orders", [b"order"])

    async def change():
        await routing.delete_queue("a:b")
        await routing.declare_queue("new", length_max=7)
        await routing.declare_exchange("events", "fanout")
        await routing.bind("events", queue="new")
        await routing.publish("events", b"first")
        await admin.create_subscription("orders", "queue", kind="queue", start="earliest")
        await admin.alter_topic("orders", retention_bytes=1 << 30)

    await scene.create(once(reads("topics", 3), change))
    assert [line.split()[0] for line in scene.left_out] == [
        *("topic", "subscription", "queue", "binding")
    ]
    async with scene.restored() as client:
        await client.routing.publish("events", b"second")
        assert await drain(client, "new") == [b"first", b"second"]
        assert await drain(client, "orders") == [b"order"]
        config = (await client.admin.describe_topic("orders")).topic.config
        assert config.retention_bytes == 1 << 30


@pytest.mark.longer
@with_backups
async def test_a_backup_ends_while_queues_come_and_go(scene):
    routing = scene.client.routing
    await routing.declare_queue("jobs")
    await produce(scene.client, "jobs", [b"job"])
    numbers, lock = count(), asyncio.Lock()

    async def churn(request):
        if is_capture(request) or getattr(request, "table", "") == "subscriptions":
            async with lock:
                number = next(numbers)
                await routing.declare_queue(f"q{number}")
                if number > 3:
                    await routing.delete_queue(f"q{number - 4}")

    await scene.create(churn)
    await compare(scene, scene.backup)
    async with scene.restored() as client:
        assert await drain(client, "jobs") == [b"job"]
        assert len(await client.routing.list_queues()) == len(scene.backup.topics)


@pytest.mark.longer
@with_backups
async def test_restoring_a_topic_without_its_dead_letter_target_warns(scene):
    await declare_all(scene.client)
    await scene.create()
    assert await scene.restore(scene.client, {"orders": "one"}) == []
    await scene.client.admin.delete_topic("dead")
    (warning,) = await scene.restore(scene.client, {"orders": "two"})
    assert "lacks the dead-letter target default/dead of subscription work" in warning
    assert await scene.restore(scene.client, {"orders": "three", "dead": "dead"}) == []


@with_backups
async def test_a_capture_that_a_stopping_node_cancels_is_taken_again(scene, *, monkeypatch):
    async def cancel_once(*_arguments):
        patch.undo()
        raise asyncio.CancelledError

    # The topic stays empty, because a request for records would notice the loss.
    await scene.client.admin.create_topic("orders")
    with monkeypatch.context() as patch:
        patch.setattr(Captures, "_list_pieces", cancel_once)
        await scene.create()
    assert scene.backup.topics[0].partitions[0].state
    await check(scene, scene.backup)
