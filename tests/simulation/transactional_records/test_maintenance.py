"""Checks that retention, compaction, limits, growth and backups keep transactions whole."""

from __future__ import annotations

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from quorumq import QuorumqError, methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.admin_harness import ask
from tests.simulation.backup import harness as backups
from tests.simulation.backup.harness import with_backups
from tests.simulation.compaction.harness import merged
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import batch_of, group_of, leading_node, store
from tests.simulation.transactional_records.harness import Transactor, texts, with_transactor


def keyed(key: str, value: str | None) -> Record:
    return Record(key=key.encode(), value=None if value is None else value.encode())


async def is_reclaimed(writer: Transactor) -> None:
    """Waits until no replica has the index row of an aborted batch."""

    def is_done() -> bool:
        return not any(
            local.store.machine.compacted.bits(row.base_offset, 1)
            for local in writer.cluster.replicas(group_of(writer.cluster))
            for row in local.store.index.rows(0)
        )

    await writer.cluster.until(is_done, "reclaimed batches")


@pytest.mark.parametrize("config", [{"retention_ms": 2_000}, {"retention_bytes": 1 << 20}], ids=str)
@pytest.mark.longer
def test_retention_and_deletion_stop_at_an_open_transaction(config: dict[str, int]) -> None:
    async def scenario(writer: Transactor) -> None:
        large = "x" * 600_000
        await writer.write(large)
        await writer.write("old")
        ref = await writer.begin("held")
        for _ in range(2):
            await writer.write(large)
        await asyncio.sleep(5)
        assert writer.machine.first_offset in (1, 2)
        delete = admin.DeleteRecordsRequest(topic="t", before=[{"partition": 0, "offset": 5}])
        with pytest.raises(QuorumqError, match="OPERATION_CONFLICT"):
            await ask(writer.cluster, 1, methods.DELETE_RECORDS, delete)
        delete.before[0].offset = 2
        deleted = await ask(writer.cluster, 1, methods.DELETE_RECORDS, delete)
        assert deleted.earliest[0].offset == 2
        assert len(await writer.read(include_uncommitted=True)) == 3
        await writer.end(ref, commit=True)
        await writer.cluster.until(lambda: writer.machine.first_offset >= 4, "a trim")

    with_transactor.run(scenario, nodes=1, **config)


@pytest.mark.parametrize("how", ["topic", "subscription", "queue"])
@with_backups
async def test_a_purge_removes_the_records_behind_a_transaction_or_fails(scene, *, how):
    client, writer = scene.client, Transactor(scene.cluster)
    purge = {
        "topic": lambda: client.admin.delete_records("t"),
        "subscription": lambda: client.admin.purge("t", "queue"),
        "queue": lambda: client.routing.purge_queue("t"),
    }[how]
    await client.routing.declare_queue("t")
    ref = await writer.begin("open")
    await writer.write("private")
    with pytest.raises(QuorumqError, match="open transaction"):
        await purge()
    with pytest.raises(QuorumqError, match="empty"):
        await client.routing.delete_queue("t", if_empty=True)
    purging = asyncio.ensure_future(purge())
    await asyncio.sleep(0.5)
    await writer.end(ref, commit=True)
    await purging
    assert (await client.routing.get_queue("t")).ready_messages == 0


@with_transactor(nodes=1, compaction=True, tombstone_retention_ms=1_000)
async def test_open_and_aborted_records_supersede_nothing(writer: Transactor) -> None:
    await writer.write(keyed("a", "0"), keyed("a", "1"), keyed("b", "2"), keyed("c", "3"))
    await writer.run(keyed("a", "aborted"), keyed("b", None), commit=False)
    ref = await writer.begin(keyed("c", "4"))
    await writer.write(keyed("d", "5"))
    await asyncio.sleep(5)
    assert await writer.read() == ["1", "2", "3"]
    await writer.end(ref, commit=True)
    await asyncio.sleep(5)
    assert await writer.read() == ["1", "2", "4", "5"]


@pytest.mark.longer
@with_transactor
async def test_replicas_reclaim_aborted_batches_and_agree_after_a_catch_up_and_a_restart(writer):
    cluster, expected = writer.cluster, ["held"]
    lagging = next(node for node in cluster.nodes.values() if node is not leading_node(cluster))
    ref, doomed = await writer.begin("held"), await writer.begin("doomed")
    await lagging.crash()
    for number in range(30):
        await writer.run(f"{number}", commit=number % 2 == 0)
        expected += [] if number % 2 else [f"{number}"]
    lagging.start()
    await asyncio.sleep(3)
    for node in cluster.nodes.values():
        await node.crash()
    for node in cluster.nodes.values():
        node.start()
    await asyncio.sleep(3)
    assert [await writer.read(node_id) for node_id in cluster.nodes] == [[]] * 3
    await writer.end(doomed, commit=False)
    await writer.end(ref, commit=True)
    for _ in range(30):  # These move the aborted batches out of the Raft tail.
        await writer.end(ref, commit=False)
    await is_reclaimed(writer)
    assert [await writer.read(node_id) for node_id in cluster.nodes] == [expected] * 3


@with_transactor(nodes=1)
async def test_a_full_disk_refuses_records_but_not_the_end(writer: Transactor) -> None:
    ref = await writer.begin("stored")
    writer.cluster.nodes[1].disk.full = True
    with pytest.raises(RequestRefused, match="DISK_FULL"):
        await writer.send(ref, "refused")
    await writer.end(ref, commit=True)
    assert await writer.read() == ["stored"]


@pytest.mark.parametrize("limit", [{"length_max": 3}, {"length_bytes_max": 6}], ids=str)
@with_backups
async def test_a_length_limit_counts_open_records_and_an_abort_frees_their_room(scene, *, limit):
    routing, writer = scene.client.routing, Transactor(scene.cluster)
    await routing.declare_queue("t", overflow="reject-publish", **limit)
    aborted, committed = await writer.begin("a1", "a2"), await writer.begin("c1")
    with pytest.raises(RequestRefused, match="QUOTA"):
        await writer.send(committed, "no")
    assert (await routing.get_queue("t")).ready_messages == 0
    assert (await routing.purge_queue("t")) == 0
    await writer.end(aborted, commit=False)
    await writer.send(committed, "c2", "c3")
    await writer.end(committed, commit=True)
    assert (await routing.get_queue("t")).ready_messages == 3
    with pytest.raises(RequestRefused, match="QUOTA"):
        await writer.begin("no")


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.longer
@with_transactor(nodes=1)
async def test_an_added_partition_waits_for_a_transaction_below_the_boundary(writer, *, commit):
    cluster = writer.cluster
    await create_queue(cluster, ordered_by_key=True)
    ref = await writer.begin(keyed("k", "older"))
    alter = admin.AlterTopicRequest(name="t", config=admin.TopicConfig(partitions=2))
    await ask(cluster, 1, methods.ALTER_TOPIC, alter)
    await store(cluster, batch_of([keyed("k", "newer")]), partition=1)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await asyncio.sleep(3)
        assert not consumer.received
        await writer.end(ref, commit=commit)
        if commit:
            await consumer.until(1)
            assert texts(merged(consumer.received)) == ["older"]
            await consumer.ack()
        await consumer.until(1, partition=1)


@with_transactor(nodes=1)
async def test_a_subscription_from_the_latest_record_receives_an_open_transaction_whole(writer):
    await writer.write("old")
    ref = await writer.begin("first")
    for name, kind in (("q", "QUEUE"), ("s", "STREAM")):
        config = admin.SubscriptionConfig(kind=f"SUBSCRIPTION_KIND_{kind}")
        request = admin.CreateSubscriptionRequest(
            topic="t", name=name, config=config, start=pb.StartPosition(latest=pb.Latest())
        )
        await ask(writer.cluster, 1, methods.CREATE_SUBSCRIPTION, request)
        purge = admin.PurgeRequest(topic="t", subscription=name)
        assert (await ask(writer.cluster, 1, methods.PURGE, purge)).purged_records == 0
    await writer.send(ref, "second")
    await writer.end(ref, commit=True)
    for name in "qs":
        async with SimConsumer(writer.cluster, 1, name=name, window_records=10) as consumer:
            await asyncio.sleep(1)
            assert texts(merged(consumer.received)) == ["first", "second"]


@pytest.mark.longer
@with_backups
async def test_a_backup_may_end_in_aborted_records_and_its_restore_aborts_open_ones(scene):
    cluster, writer = scene.cluster, Transactor(scene.cluster)
    await scene.client.admin.create_topic("t")
    await create_queue(cluster, "queue")
    await writer.run("committed", commit=True)
    await writer.begin("open")
    await writer.write("plain")
    await writer.run("aborted", commit=False)
    (local,) = cluster.replicas(group_of(cluster))
    batch = cluster.nodes[1].engine.new_batch()
    local.store.index.delete_rows(batch, [local.store.index.find(3)])  # as the sweeper does
    cluster.nodes[1].engine.write(batch)
    await scene.create()
    async with scene.restored() as client:
        assert await backups.drain(client, "t") == [b"committed", b"plain"]
        (described,) = (await client.admin.describe_topic("t")).partitions
        assert (described.record_count, described.latest_offset) == (2, 4)
