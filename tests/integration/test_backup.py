"""Backs up real clusters to a folder, and restores them."""

import asyncio
import os

import pytest
import pytest_asyncio

from node.api.names import escape
from node.base.rpc.backup_methods import IMPORT_CATALOG
from node.cli.backup import manifest
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.restore import PRODUCER_ID_MARGIN
from node.cli.backup.upload import unfinished_topics
from node.local_cluster import LocalCluster
from node.v1 import backup_pb2 as pb
from quorumq import RecordOptions, connect
from quorumq.errors import QuorumqError, TopicNotFound
from tests.integration.backups import (
    HookedCalls,
    Interruption,
    contents,
    create,
    has_records,
    produce,
    pull,
    restore,
    values,
)
from tests.integration.sqs_calls import SqsCalls


@pytest.fixture
def cluster(single_node):
    return single_node


def numbered(count, size=1):
    return [b"%d" % number + os.urandom(size) for number in range(count)]


async def create_queue(client, topic="jobs", **config):
    await client.admin.create_subscription(topic, "work", kind="queue", start="earliest", **config)


async def dead_letter(client, count):
    pulled = await pull(client, "jobs", "work", count)
    await client.settle([record.receipt for record in pulled], "dead_letter", reason="broken")


async def redrive(client):
    operation = await client.admin.redrive("dead")
    async for _ in client.admin.watch_operation(operation.operation_id):
        pass


@pytest_asyncio.fixture(loop_scope="session")
async def replicated(three_nodes):
    async with connect(three_nodes.servers) as client:
        yield client


async def test_another_cluster_gets_every_kind_of_state(replicated, tmp_path):
    client = replicated
    await client.admin.create_topic("jobs")
    await client.admin.create_topic("dead")
    await create_queue(client, dead_letter_topic="dead")
    await client.admin.create_subscription("jobs", "audit", kind="stream", start="earliest")
    async with client.producer("jobs", name="loader") as producer:
        for value in (b"acked", b"retried", b"leased", b"redriven", b"dead", b"waiting"):
            await producer.send_and_wait(value, dedup_id=value.decode())
        await producer.send_and_wait(b"delayed", options=RecordOptions(delay_ms=3_600_000))
    (old_producer,) = await client.admin.list_producers("jobs")
    acked, retried, leased, redriven, dead = await pull(client, "jobs", "work", 5, lease_ms=600_000)
    await client.settle([acked.receipt])
    await client.settle([retried.receipt], "retry", delay_ms=3_600_000)
    await client.settle([redriven.receipt], "dead_letter")
    await has_records(client, "dead", 1)
    await redrive(client)
    await client.settle([dead.receipt], "dead_letter")
    await has_records(client, "dead", 1)
    await client.admin.commit("jobs", "audit", {0: 3})
    await create(client, tmp_path)

    async with LocalCluster(1) as other, await connect(other.servers) as restored:
        await restore(restored, tmp_path)
        other.kill(1)  # What follows is rebuilt from the log.
        await other.restart(1)
        for topic in ("jobs", "dead"):
            assert await contents(restored, topic) == await contents(client, topic)
        assert (await restored.admin.positions("jobs", "audit"))[0].position == 3
        with pytest.raises(QuorumqError):
            await restored.settle([leased.receipt])
        pulled = await pull(restored, "jobs", "work", 3)
        assert {r.record.value: (r.delivery_count, r.failed_attempts) for r in pulled} == {
            b"leased": (2, 0),
            b"waiting": (1, 0),
            b"redriven": (1, 0),
        }
        assert await restored.pull("jobs", "work", 10, wait_ms=200) == []
        progress = (await restored.admin.describe_subscription("jobs", "work")).partitions[0]
        assert progress.delayed_records == 2

        (new_producer,) = await restored.admin.list_producers("jobs")
        assert (new_producer.name, new_producer.last_offset) == ("default/loader", 6)
        assert new_producer.last_sequence == old_producer.last_sequence
        assert new_producer.producer_id > old_producer.producer_id + PRODUCER_ID_MARGIN
        async with restored.producer("jobs", name="loader") as producer:
            repeat = await producer.send_and_wait(b"acked", dedup_id="acked")
        assert (repeat.offset, repeat.duplicate) == (0, True)

        # Dead letters travel in both directions again, and a lease expires by the restored clock.
        await restored.settle([pulled[0].receipt], "dead_letter")
        await has_records(restored, "dead", 2)
        await redrive(restored)
        for _ in range(2):
            again = await pull(restored, "jobs", "work", 2, lease_ms=1_000)
            assert {one.record.value for one in again} == {b"dead", pulled[0].record.value}


async def test_sqs_queues_and_other_objects_are_restored(tmp_path):
    async with (
        LocalCluster(1, sqs=True) as old,
        await connect(old.servers) as client,
        LocalCluster(1, sqs=True) as new,
        await connect(new.servers) as restored,
    ):
        sqs = SqsCalls(old.nodes[1].sqs_url)
        await sqs.call("CreateQueue", QueueName="_jobs", tags={"team": "a"})
        sent = await sqs.on_queue("_jobs", "SendMessage", MessageBody="job")
        rows = pb.BackupCatalog(objects=[{"kind": "tag", "name": "default/free", "value": b"v"}])
        request = pb.ImportCatalogRequest(backup_id="any", rows=rows.SerializeToString())
        await HookedCalls(client).call(IMPORT_CATALOG, request)
        await create(client, tmp_path)

        async def check(sqs, name):
            assert await sqs.on_queue(name, "ListQueueTags") == {"Tags": {"team": "a"}}
            (message,) = (await sqs.on_queue(name, "ReceiveMessage", WaitTimeSeconds=9))["Messages"]
            assert (message["MessageId"], message["Body"]) == (sent["MessageId"], "job")
            await sqs.on_queue(name, "DeleteQueue")

        await restore(client, tmp_path, {escape("_jobs"): "copy"})
        await check(sqs, "copy")
        await restore(restored, tmp_path)
        await check(SqsCalls(new.nodes[1].sqs_url), "_jobs")
        left = (await HookedCalls(restored).catalog()).rows
        assert not left.topics
        assert [(row.name, row.value) for row in left.objects if row.kind != "node"] == [
            ("default/free", b"v")
        ]
        assert not any(old.nodes[1].sqs_url[7:].encode() in row.value for row in left.objects)


@pytest.mark.parametrize("direction", ["dead letters", "redrive"])
async def test_letters_that_move_between_two_captures_are_not_lost(client, tmp_path, direction):
    """The receiver is captured before they move and the sender afterwards, which is the order in
    which neither has them."""
    ids = {name: (await client.admin.create_topic(name)).topic_id for name in ("jobs", "dead")}
    await create_queue(client, dead_letter_topic="dead")
    await produce(client, "jobs", [b"a", b"b"])
    sender, receiver = ("jobs", "dead") if direction == "dead letters" else ("dead", "jobs")
    if direction == "redrive":
        await dead_letter(client, 2)
        await has_records(client, "dead", 2)
    receiver_copied, captures = asyncio.Event(), []

    async def move(request):
        if isinstance(request, pb.InspectPartitionRequest) and request.releases_capture:
            receiver_copied.set()
        if isinstance(request, pb.CapturePartitionRequest):
            captures.append(request.place.topic_id)
            if request.place.topic_id == ids[sender] and not request.holds_letters:
                await receiver_copied.wait()
                await (dead_letter(client, 2) if sender == "jobs" else redrive(client))
                await has_records(client, "dead", 2 if sender == "jobs" else 0)

    await create(client, tmp_path, move)
    assert captures.count(ids[receiver]) == 2
    for name in ids:
        await client.admin.delete_topic(name)
    await restore(client, tmp_path)
    if direction == "redrive":
        assert [one.record.value for one in await pull(client, "jobs", "work", 2)] == [b"a", b"b"]
    else:
        assert (await values(client, "dead"))[:2] == [b"a", b"b"]


async def test_a_letter_that_is_captured_on_both_sides_appears_twice(client, tmp_path):
    """The sender then reuses its numbers, which must not count as repeats."""
    ids = {name: (await client.admin.create_topic(name)).topic_id for name in ("jobs", "dead")}
    await create_queue(client, dead_letter_topic="dead")
    await produce(client, "jobs", [b"a"])
    sender_copied = asyncio.Event()

    async def move(request):
        if isinstance(request, pb.InspectPartitionRequest) and request.releases_capture:
            sender_copied.set()
        if (
            isinstance(request, pb.CapturePartitionRequest)
            and request.place.topic_id == ids["dead"]
        ):
            await sender_copied.wait()
            await dead_letter(client, 1)
            await has_records(client, "dead", 1)

    await create(client, tmp_path, move)
    for name in ids:
        await client.admin.delete_topic(name)
    await restore(client, tmp_path)
    await dead_letter(client, 1)
    await has_records(client, "dead", 2)


@pytest.mark.longer
async def test_backups_are_incremental_and_resume(client, tmp_path, monkeypatch):
    monkeypatch.setattr("node.cli.backup.partition_copy.CHUNK_BYTES", 1)
    await client.admin.create_topic("big")
    await produce(client, "big", numbered(60, 100_000))
    pages = 0

    async def die(request):
        nonlocal pages
        pages += isinstance(request, pb.ExportRecordsRequest)
        if pages == 5:
            raise Interruption

    with pytest.raises(Interruption):
        await create(client, tmp_path, die)
    assert not list(tmp_path.glob("backups/*"))
    first, resumed_bytes = await create(client, tmp_path)
    assert 0 < resumed_bytes < 3_000_000
    await produce(client, "big", numbered(1, 100_000))
    _, added_bytes = await create(client, tmp_path)
    assert 100_000 < added_bytes < 105_000
    await restore(client, tmp_path, {"big": "old"}, backup_id=first.backup_id)
    await restore(client, tmp_path, {"big": "new"})
    assert await contents(client, "new") == await contents(client, "big")
    assert await contents(client, "old") == (await contents(client, "big"))[:60]


@pytest.mark.parametrize(("pinned_s", "first_kept"), [(60.0, 0), (-1.0, 20)])
async def test_a_trim_during_a_backup_leaves_it_whole(
    client, tmp_path, monkeypatch, pinned_s, first_kept
):
    """A capture keeps the records. Once it has been released, the partition is captured again."""
    monkeypatch.setattr("node.cli.backup.partition_copy.PINNED_S", pinned_s)
    await client.admin.create_topic("big")
    await produce(client, "big", numbered(30, 100_000))
    before = await contents(client, "big")

    async def trim(request):
        if isinstance(request, pb.ExportRecordsRequest) and request.first_offset:
            await client.admin.delete_records("big", {0: 20})

    await create(client, tmp_path, trim)
    await restore(client, tmp_path, {"big": "copy"})
    assert await contents(client, "copy") == before[first_kept:]


async def test_damage_is_refused_before_anything_is_written(client, tmp_path):
    await client.admin.create_topic("orders", partitions=2)
    for partition in range(2):
        await produce(client, "orders", numbered(3), partition=partition)
    backup, _ = await create(client, tmp_path)
    await client.admin.delete_topic("orders")

    async def only_read(request):
        assert isinstance(request, pb.ExportCatalogRequest)

    for name in (*backup.files(), manifest.manifest_name(backup.backup_id)):
        path = tmp_path / name
        data = path.read_bytes()
        middle = data.rfind(b"orders") if name.endswith(".json") else len(data) // 2
        flipped = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
        for damaged in (flipped, data[:-1], b""):
            path.write_bytes(damaged)
            with pytest.raises(BackupDamaged, match=name):
                await restore(client, tmp_path, before=only_read)
        path.unlink()
        with pytest.raises(BackupFailed, match=r"is missing|has no complete backup"):
            await restore(client, tmp_path, before=only_read)
        path.write_bytes(data)
    await restore(client, tmp_path)
    assert len(await values(client, "orders")) == 6


async def test_a_restore_is_invisible_until_complete_and_resumes_at_any_step(client, tmp_path):
    await client.admin.create_topic("jobs")
    await create_queue(client)
    await produce(client, "jobs", numbered(25, 100_000))
    before = await contents(client, "jobs")
    await create(client, tmp_path)
    await client.admin.delete_topic("jobs")
    seen = []

    async def die_at_the_next_step(request):
        if not isinstance(request, pb.ExportCatalogRequest) and request not in seen:
            seen.append(request)
            raise Interruption

    while True:
        try:
            await restore(client, tmp_path, before=die_at_the_next_step)
            break
        except Interruption:
            assert await client.admin.list_topics() == []
            assert await client.admin.list_subscriptions() == []
            with pytest.raises(TopicNotFound):
                await client.admin.describe_topic("jobs")
    assert len(seen) >= 9
    assert await contents(client, "jobs") == before
    await produce(client, "jobs", [b"later"])
    assert [topic.was_restored for topic in await restore(client, tmp_path)] == [True]
    assert len(await values(client, "jobs")) == 26


async def test_an_unfinished_restore_keeps_its_name_until_it_is_aborted(client, tmp_path):
    await client.admin.create_topic("jobs")
    await create(client, tmp_path)
    with pytest.raises(BackupFailed, match="has a topic default/jobs"):
        await restore(client, tmp_path)

    async def die(request):
        if isinstance(request, pb.EndRestoreRequest):
            raise Interruption

    with pytest.raises(Interruption):
        await restore(client, tmp_path, {"jobs": "copy"}, before=die)
    with pytest.raises(QuorumqError, match="is being restored"):
        await client.admin.create_topic("copy")
    newer, _ = await create(client, tmp_path)
    assert [topic.name for topic in newer.topics] == ["default/jobs"]
    with pytest.raises(BackupFailed, match="another restore of default/copy is unfinished"):
        await restore(client, tmp_path, {"jobs": "copy"})
    hidden = await unfinished_topics(HookedCalls(client))
    assert len(hidden.names) == 1
    await hidden.discard(HookedCalls(client))
    await client.admin.create_topic("copy")
