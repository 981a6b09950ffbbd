"""Runs `quorumq backup` against real clusters, through failures and with security enabled."""

import asyncio
import json
import os
import stat

import pytest

from node.base.rpc import backup_methods
from node.cli.backup import locks
from node.cli.framework import failures
from node.local_cluster import LocalCluster
from node.v1 import backup_pb2 as pb
from quorumq import connect
from quorumq.channel import Method
from quorumq.errors import PermissionDenied
from tests.integration.backups import (
    HookedCalls,
    contents,
    create,
    eventually,
    produce,
    pull,
    restore,
    values,
)
from tests.integration.command import begun, quorumq
from tests.integration.load import PARTITIONS, ClientLoad, leader_of
from tests.integration.watching import in_sync

pytestmark = pytest.mark.timeout(180)


async def test_the_commands_restore_a_deleted_topic(cluster, client, tmp_path):
    store = str(tmp_path / "store")
    await client.admin.create_topic("orders", partitions=3, retention_ms=86_400_000)
    await client.admin.create_topic("other")
    async with client.producer("orders", compression="zstd") as producer:
        for number in range(300):
            producer.send(b"v%d" % number, key=b"%d" % number, headers={"n": number})
    await client.admin.delete_records("orders", {0: 7})
    before = await contents(client, "orders")
    created = await quorumq(cluster, "-o", "json", "backup", "create", store)
    assert created.json["records"] == len(before) == 293
    assert "copying: 4 of 4 partitions" in created.err
    for path in (tmp_path / "store").rglob("*"):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600)

    refused = await quorumq(cluster, "backup", "restore", store, "--topic", "orders")
    assert (refused.code, "ALREADY_EXISTS" in refused.err) == (failures.REFUSED, True)
    await client.admin.delete_topic("orders")
    await produce(client, "other", [b"newer"])
    await create(client, tmp_path / "store")  # The newest backup lacks the topic.
    restored = await quorumq(cluster, "-o", "json", "backup", "restore", store, "--topic", "orders")
    assert [(topic["name"], topic["result"]) for topic in restored.json] == [
        ("default/orders", "restored")
    ]
    assert await contents(client, "orders") == before
    assert (await client.admin.describe_topic("orders")).topic.config.retention_ms == 86_400_000
    assert await values(client, "other") == [b"newer"]
    options = "--topic=orders", "--as=kept", "--clear-retention", "--replication-factor=1"
    assert (await quorumq(cluster, "backup", "restore", store, *options)).code == failures.OK
    config = (await client.admin.describe_topic("kept")).topic.config
    assert (config.retention_ms, config.replication_factor) == (0, 1)


async def test_records_acknowledged_before_a_backup_survive_load_and_leader_kills(
    cluster, client, tmp_path, monkeypatch
):
    """A leader is killed during the backup and another one during the restore. The latter then
    catches up from a checkpoint, and serves the records."""
    monkeypatch.setattr("node.cli.backup.partition_copy.CHUNK_BYTES", 1)
    topic_id = (await client.admin.create_topic("load", partitions=PARTITIONS)).topic_id
    await produce(client, "load", [os.urandom(100_000)] * 40, partition=0)
    killed = []

    async def kill_the_leader(request):
        if isinstance(request, pb.ExportRecordsRequest) and request.first_offset and not killed:
            assert request.place.topic_id == topic_id
            killed.append(await leader_of(client, "load", request.place.partition))
            cluster.kill(killed[0])

    async with ClientLoad(client, "load") as load:
        await load.progress()
        acknowledged = {key: list(places) for key, places in load.acknowledged.items()}
        await create(client, tmp_path, kill_the_leader)
        await load.progress()
    assert killed
    original = await contents(client, "load")

    settings = {"checkpoint_entries_max": 10, "tail_bytes_max": "1MiB"}
    async with LocalCluster(settings=settings) as other, await connect(other.servers) as target:

        async def kill_a_node(request):
            if isinstance(request, pb.ImportPartitionRequest) and request.batches:
                other.kill(1)

        await restore(target, tmp_path, before=kill_a_node)
        assert other.running == [2, 3]
        await other.restart(1)
        await in_sync(target, "load")
        async with await connect(other.nodes[1].client_endpoint) as through_returned:
            await through_returned.admin.transfer_leader("load", 0, to_node_id=1)
            restored = await contents(through_returned, "load")
    for partition in range(PARTITIONS):
        kept = [record for record in restored if record[0] == partition]
        assert kept == [record for record in original if record[0] == partition][: len(kept)]
    keys = {record[:2]: record[3] for record in restored}
    assert sum(map(len, acknowledged.values())) > 0
    for key, places in acknowledged.items():
        assert [keys.get(place) for place in places] == [key] * len(places)


@pytest.mark.exhaustive
async def test_a_backup_ends_while_letters_circulate_and_loses_none(cluster, client, tmp_path):
    """Jobs fail and are redriven all the time, so each exists in only one place or in transit."""
    jobs = {b"%d" % number for number in range(60)}
    await client.admin.create_topic("jobs", partitions=3)
    await client.admin.create_topic("dead", partitions=2)
    await client.admin.create_subscription(
        "jobs", "work", kind="queue", start="earliest", dead_letter_topic="dead"
    )
    for number, job in enumerate(jobs):
        await produce(client, "jobs", [job], partition=number % 3)
    redrives = 0

    async def fail():
        while True:
            if pulled := await client.pull("jobs", "work", 3, wait_ms=100):
                await client.settle([one.receipt for one in pulled], "dead_letter")

    async def redrive():
        nonlocal redrives
        while True:
            operation = await client.admin.redrive("dead")
            async for _ in client.admin.watch_operation(operation.operation_id):
                pass
            redrives += 1

    async def circulates():
        return redrives >= 3

    async def dawdle(request):
        await asyncio.sleep(0.1 if isinstance(request, pb.CapturePartitionRequest) else 0.02)

    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(fail()), tasks.create_task(redrive())]
        await eventually(circulates)
        backups = [(await create(client, tmp_path, dawdle))[0] for _ in range(3)]
        for task in running:
            task.cancel()
    for backup in backups:
        for name in ("jobs", "dead"):
            await client.admin.delete_topic(name)
        await restore(client, tmp_path, backup_id=backup.backup_id)
        found = set()

        async def all_found(found=found):
            found.update(one.record.value for one in await client.pull("jobs", "work", 100))
            found.update(await values(client, "dead"))
            return found == jobs

        await eventually(all_found)


async def test_holes_survive_a_restore_and_a_restart(tmp_path):
    settings = {"retention_interval_ms": 100, "checkpoint_entries_max": 5}
    async with LocalCluster(1, settings=settings) as one, await connect(one.servers) as client:
        await client.admin.create_topic("jobs", retention_consumed=True)
        await client.admin.create_subscription("jobs", "work", kind="queue", start="earliest")
        async with client.producer("jobs") as producer:
            for number in range(12):
                await producer.send_and_wait(b"%d" % number)
        await create(client, tmp_path)  # The next backup reuses this chunk, which has no gaps.
        pulled = await pull(client, "jobs", "work", 12, lease_ms=600_000)
        await client.settle([one.receipt for one in pulled if one.record.offset not in (2, 6, 11)])
        left = [b"2", b"6", b"11"]

        async def trimmed(topic="jobs"):
            return await values(client, topic) == left

        await eventually(trimmed)
        await create(client, tmp_path)
        await restore(client, tmp_path, {"jobs": "copy"})
        one.kill(1)
        await one.restart(1)
        assert await contents(client, "copy") == await contents(client, "jobs")
        again = await pull(client, "copy", "work", 3)
        assert [one.record.value for one in again] == left
        await client.settle([again[1].receipt])
        left.remove(b"6")
        await eventually(lambda: trimmed("copy"))


@pytest.mark.exhaustive
async def test_killed_and_concurrent_commands_leave_a_store_that_can_be_pruned(
    cluster, client, tmp_path
):
    store = str(tmp_path)
    await client.admin.create_topic("big")
    await produce(client, "big", [b"first"])
    first = (await quorumq(cluster, "-o", "json", "backup", "create", store)).json
    await produce(client, "big", [os.urandom(500_000)] * 40)
    process = await begun(cluster, "backup", "create", store, "--rate", "4MiB")

    async def has_a_new_chunk():
        return len(list(tmp_path.glob("records/*/*/*"))) > 1

    try:
        await eventually(has_a_new_chunk)
    finally:
        process.kill()
        await process.communicate()
    listed = await quorumq(cluster, "-o", "json", "backup", "list", store)
    assert [backup["backup_id"] for backup in listed.json] == [first["backup_id"]]

    both = await asyncio.gather(
        *(quorumq(cluster, "-o", "json", "backup", "create", store) for _ in range(2))
    )
    assert all(ended.json["written_bytes"] < 13_000_000 for ended in both)
    pruning = ("-o", "json", "backup", "prune", store, "--keep", "1", "--yes")
    locked = await quorumq(cluster, *pruning)
    assert (locked.code, "STORE_LOCKED" in locked.err) == (failures.UNAVAILABLE, True)
    (lock,) = tmp_path.glob("locks/*")
    os.utime(lock, (0, lock.stat().st_mtime - locks.STALE_AFTER_S))
    assert len((await quorumq(cluster, *pruning)).json["removed_backups"]) == 2
    await restore(client, tmp_path, {"big": "copy"})
    assert await contents(client, "copy") == await contents(client, "big")

    chunk = max(tmp_path.glob("records/*/*/*"), key=lambda path: path.stat().st_size)
    chunk.write_bytes(bytes(chunk.stat().st_size))
    damaged = await quorumq(cluster, "backup", "verify", store)
    assert (damaged.code, chunk.name in damaged.err) == (failures.OTHER, True)
    chunk.unlink()  # The manual recommends this.
    await create(client, tmp_path)
    assert (await quorumq(cluster, "-o", "json", "backup", "verify", store)).json["intact"]


async def test_a_secured_cluster_gets_its_users_and_rights_back(tmp_path):
    store, audit_file = tmp_path / "store", tmp_path / "audit.log"
    async with (
        LocalCluster(1, secure=True, settings={"audit_file": audit_file}) as old,
        await connect(old.servers, **old.client_options) as root,
    ):
        await root.admin.create_topic("shop/orders")
        for user in ("billing", "operator"):
            await root.security.create_user(user, password=f"password of {user}")
            await root.security.grant(user, "admin", topic="shop/*")
        await root.security.grant("billing", "describe", cluster=True)
        await root.security.set_quota(principal="billing", connections_max=7)
        await root.security.set_quota(namespace="shop", partitions_max=9)
        token = (await root.security.create_token("billing")).secret
        await root.security.create_token("operator")
        async with await connect(old.servers, ca_file=old.tls.ca_file, token=token) as billing:
            async with billing.producer("shop/orders", name="shop/loader") as producer:
                producer.send(b"order")
            methods = [one for one in vars(backup_methods).values() if isinstance(one, Method)]
            assert len(methods) == len(pb.DESCRIPTOR.services_by_name["BackupService"].methods)
            for method in methods:
                with pytest.raises(PermissionDenied):
                    await HookedCalls(billing).call(method, method.decode_request(b""))
        await create(root, store)
        quotas = [status.quota for status in await root.security.list_quotas()]
        acls = await root.security.list_acls("billing")

    async with (
        LocalCluster(1, secure=True, settings={"audit_file": audit_file}) as new,
        await connect(new.servers, **new.client_options) as root,
    ):
        await root.security.create_user("operator", password="somebody else's")
        options = [f"--{name.replace('_', '-')}={v}" for name, v in new.client_options.items()]
        ended = await quorumq(new, *options, "backup", "restore", str(store))
        assert (ended.code, "user operator exists already" in ended.err) == (0, True), ended
        assert await root.security.list_acls() == acls
        assert await root.security.list_tokens("operator") == []
        assert [status.quota for status in await root.security.list_quotas()] == quotas
        for login in ({"token": token}, {"user": "billing", "password": "password of billing"}):
            async with await connect(new.servers, ca_file=new.tls.ca_file, **login) as billing:
                assert await values(billing, "shop/orders") == [b"order"]
        (restored_token,) = await root.security.list_tokens("billing")
        await root.security.revoke_token(restored_token.token_id)
        await restore(root, store)
        assert await root.security.list_tokens("billing") == []

    entries = [json.loads(line) for line in audit_file.read_text().splitlines()]
    assert {entry["operation"] for entry in entries if entry["outcome"] == "OK"} >= {
        *("ExportCatalog", "CapturePartition", "BeginRestore", "ImportCatalog", "EndRestore")
    }
    assert "scram" not in audit_file.read_text().lower()


async def test_an_encrypted_cluster_is_backed_up_in_clear_text_only_on_request(
    tmp_path, monkeypatch
):
    clear, sealed = str(tmp_path / "clear"), str(tmp_path / "sealed")
    async with LocalCluster(1, encrypted=True) as cluster:
        refused = await quorumq(cluster, "backup", "create", clear)
        assert (refused.code, "--allow-clear-text" in refused.err) == (failures.USAGE, True)
        assert not list(tmp_path.iterdir())
        key = f"--encryption-key-file={cluster.key_file}"
        assert (await quorumq(cluster, "backup", "create", sealed, key)).code == 0
        assert (await quorumq(cluster, "backup", "create", clear, "--allow-clear-text")).code == 0
        monkeypatch.setenv("QUORUMQ_BACKUP_ALLOW_CLEAR_TEXT", "true")
        assert (await quorumq(cluster, "backup", "create", clear)).code == 0
