"""A damaged disk costs only what is damaged, and every loss is reported."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from node.store.salvage.checksums import Damage
from node.store.salvage.tables import BLOB, Table
from node.store.storage import wal
from node.store.storage.durability import DurableMark
from node.store.storage.folder import MARK
from quorumq import QuorumqError, connect
from tests import file_damage
from tests.integration.command import Ended, quorumq
from tests.integration.disks import small_disk
from tests.integration.forks import run_python
from tests.integration.load import WITHIN_S
from tests.integration.watching import in_sync, until_none
from tests.tiers import tiered

SMALL = {"write_buffer_bytes": "1MiB", "checkpoint_entries_max": 200, "founding_wait_ms": 0}
SOON_DEAD = {"dead_after_ms": 3_000}
ACKED = 100


@dataclass
class Original:
    directory: Path
    records: dict[str, dict[int, bytes]]


async def records_of(client, topic):
    return {record.offset: record.value async for record in client.reader(topic, follow=False)}


async def fill(client, topic, random, count, size):
    async with client.producer(topic) as producer:
        for _ in range(count // 2):
            producer.send(random.randbytes(size))
            await producer.send_and_wait(random.randbytes(size))


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def original(tmp_path_factory):
    """Returns the directory of a killed node, whose records are in tables, blobs and the WAL."""
    random, records = Random(1), {}
    async with LocalCluster(1, settings=SMALL) as cluster, connect(cluster.servers) as client:
        for topic in ("jobs", "large", "late"):
            await client.admin.create_topic(topic)
        await client.admin.create_subscription("jobs", "workers", kind="queue")
        await fill(client, "jobs", random, 700, 900)
        transaction = await client.transaction().start()
        transaction.send("jobs", b"aborted")
        await transaction.flush()
        await transaction.abort()
        async with client.consumer("jobs", "workers") as consumer:
            async for record in consumer:
                record.ack()
                if record.offset == ACKED - 1:
                    break
        await fill(client, "large", random, 60, 20_000)
        await fill(client, "jobs", random, 100, 900)
        await cluster.stop_node(1)
        await cluster.restart(1)
        await fill(client, "late", random, 100, 500)
        for topic in ("jobs", "large", "late"):
            records[topic] = await records_of(client, topic)
        cluster.kill(1)
        copy = tmp_path_factory.mktemp("original") / "data"
        shutil.copytree(cluster.nodes[1].data_dir, copy, ignore=shutil.ignore_patterns("ballast"))
    return Original(copy, records)


def single_node_with(original):
    cluster = LocalCluster(1, settings=SMALL | {"disk_ballast_bytes": 0})
    shutil.copytree(original.directory, cluster.nodes[1].data_dir)
    return cluster, cluster.nodes[1].data_dir


async def salvage(*arguments):
    command = ("-m", "node", "-o", "json", "salvage", *map(str, arguments))
    ended = await run_python(command, os.environ, b"", timeout_s=WITHIN_S)
    return Ended(ended.returncode, ended.stdout, ended.stderr)


async def until_healthy(client):
    async def lacking():
        cluster = await client.admin.get_cluster()
        waiting = [n for n in cluster.nodes if n.salvaged_replicas or not n.has_current_catalog]
        return waiting or cluster.counts.leaderless_partitions

    await until_none(lacking)


def reported_offsets(findings, topic):
    lines = [one for one in findings if one.startswith(f"default/{topic} 0: ")]
    ranges = re.findall(r"(\d+) to (\d+)", " ".join(lines))
    return {n for first, last in ranges for n in range(int(first), int(last) + 1)}


async def check_survivors(client, original):
    """Returns how many records are lost, after checking that the rest is right and usable."""
    await until_healthy(client)
    (node,) = (await client.admin.get_cluster()).nodes
    findings = [one for aside in node.set_aside for one in aside.findings]
    names = {topic.name.removeprefix("default/") for topic in await client.admin.list_topics()}
    found = {name: await records_of(client, name) for name in names}
    values = [value for records in found.values() for value in records.values()]
    written = {value for records in original.records.values() for value in records.values()}
    assert len(set(values)) == len(values)
    assert set(values) <= written
    for topic in names & original.records.keys():
        records, expected = found[topic], original.records[topic]
        if not any("other offsets" in one and topic in one for one in findings):
            assert records.items() <= expected.items()
            # Nothing shows which offsets the lost end of a partition had.
            missing = {n for n in expected.keys() - records.keys() if n < max(records, default=0)}
            for offset in sorted(n for n in missing if n > min(records))[:1]:
                with pytest.raises(QuorumqError, match="lost with a damaged disk"):
                    await client.admin.get_record(topic, 0, offset)
            if not any("and more" in one for one in findings):
                assert missing <= reported_offsets(findings, topic), findings
        assert (await client.send(topic, b"new")).offset > max(records, default=-1)
    if "jobs" in names and await client.admin.list_subscriptions("jobs"):
        delivered = set()
        async with asyncio.timeout(WITHIN_S), client.consumer("jobs", "workers") as consumer:
            async for record in consumer:
                delivered.add(record.value)
                record.ack()
                if record.value == b"new":
                    break
        acked = {original.records["jobs"][offset] for offset in range(ACKED)}
        assert delivered >= set(found["jobs"].values()) - acked
    lost = len(written) - len(values)
    assert not lost or findings, "the loss was silent"
    return lost


FIRST = [("table", "overwrite", 0), ("wal", "truncate", 1), ("blob", "delete", 0)]
FIRST += [("manifest", "truncate", 0), ("table", "delete", 1), ("identity", "flip", 1)]
CASES = [(k, f, seed) for seed in range(2) for k in file_damage.KINDS for f in file_damage.FAULTS]


@pytest.mark.parametrize(
    ("kind", "fault", "seed"),
    tiered([*FIRST, *(case for case in CASES if case not in FIRST)], quick=0, longer=6),
)
async def test_a_single_node_keeps_what_is_intact(original, kind, fault, seed):
    """With an even seed the node finds the damage itself, and otherwise the command does."""
    random = Random(f"{kind} {fault} {seed}")
    cluster, directory = single_node_with(original)
    file_damage.FAULTS[fault](file_damage.choose(directory, kind, random), random)
    if seed % 2 or (kind == "identity" and fault != "delete"):
        (result,) = (await salvage(directory)).json
        assert (result["status"] == "intact") == (not any(directory.glob("set-aside-*")))
        assert (await salvage(directory, "--dry-run")).json[0]["status"] == "intact"
    async with cluster, connect(cluster.servers) as client:
        if kind == "table" and seed % 2 == 0:  # A node finds a bad block only when it reads it.
            for topic in await client.admin.list_topics():
                await until_none(lambda name=topic.name: fails_to_read(client, name))
        if kind == "blob" and seed % 2 == 0 and not any(directory.glob("set-aside-*")):
            await cluster.stop_node(1)  # A bad blob affects only its own entry, as CORRUPT.
            assert (await salvage(directory)).code == 0
            await cluster.restart(1)
        lost = await check_survivors(client, original)
    if fault == "flip" or kind not in ("table", "blob", "wal"):
        assert not lost
    elif fault == "overwrite":
        assert lost <= 40


@pytest.mark.longer
async def test_large_records_outlive_the_table_that_locates_them(original):
    def located(path):
        return sum(one.kind == BLOB for one in Table(path, Damage()).versions())

    cluster, directory = single_node_with(original)
    max(directory.glob(file_damage.KINDS["table"]), key=located).unlink()
    async with cluster, connect(cluster.servers) as client:
        await until_healthy(client)
        found = [await records_of(client, one.name) for one in await client.admin.list_topics()]
    assert original.records["large"] in found


@pytest.mark.longer
async def test_the_latest_records_are_salvaged_from_a_log_that_awaits_recycling():
    async with LocalCluster(1) as cluster, connect(cluster.servers) as client:
        await client.admin.create_topic("jobs")
        await fill(client, "jobs", Random(1), 200, 900)
        records, directory = await records_of(client, "jobs"), cluster.nodes[1].data_dir
        await cluster.stop_node(1)
        (table,) = directory.glob(file_damage.KINDS["table"])
        with table.open("r+b") as file:
            file.seek(table.stat().st_size // 2)
            file.write(bytes(512))
        (result,) = (await salvage(directory)).json
        assert result["findings"] == [
            "no record is known to be lost",
            f"{table.name}: a block is lost",
        ]
        await cluster.restart(1)
        await until_healthy(client)
        assert await records_of(client, "jobs") == records


async def fails_to_read(client, topic):
    try:
        await records_of(client, topic)
    except QuorumqError as error:
        return error
    return None


@pytest.mark.longer
async def test_set_aside_data_is_salvaged_into_another_directory(original, tmp_path):
    cluster, directory = single_node_with(original)
    shutil.move(directory, aside := tmp_path / "set-aside-1")
    (aside / "engine/CURRENT").unlink()
    before = {path: path.read_bytes() for path in aside.rglob("*") if path.is_file()}
    refused = await salvage(aside)
    assert (refused.code, "--into" in refused.err) == (15, True)

    assert (await salvage(aside, "--into", directory)).json[0]["status"] == "salvaged"
    assert before == {path: path.read_bytes() for path in aside.rglob("*") if path.is_file()}
    async with cluster, connect(cluster.servers) as client:
        assert await check_survivors(client, original) == 0
        assert (await salvage(directory)).code == 14


async def refusal_to_delete(cluster):
    ended = await quorumq(cluster, "cluster", "delete-set-aside", "1", "--yes")
    return ended.err if ended.code else ""


def cut_wal(node, byte_count):
    """Removes the last `byte_count` synced bytes of each write-ahead log, and all that follows.

    A killed node can have written batches that it never synced. Losing only those is no damage.
    """
    for directory in node.data_dir.rglob("engine"):
        log = wal.list_logs(directory)[-1]
        last_synced = DurableMark.read(directory.parent / MARK)
        unsynced = (offset for offset, number in wal._batches(log) if number > last_synced)
        synced_bytes = next(unsynced, log.stat().st_size)
        os.truncate(log, max(0, synced_bytes - byte_count))
        assert last_synced not in (number for _, number in wal._batches(log))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("damaged", "workers"), [((1, 2, 3), 1), ((1, 3), 1), ((1, 2, 3), 2)])
@pytest.mark.timeout(300)
async def test_a_power_failure_costs_only_the_last_writes(damaged, workers):
    random = Random(1)
    async with LocalCluster(settings=SOON_DEAD | {"workers": workers}) as cluster:
        async with connect(cluster.servers) as client:
            await client.admin.create_topic("archive")
            await client.admin.create_topic("recent", partitions=6)
            await fill(client, "archive", random, 40, 500)
            archive = await records_of(client, "archive")
            for number in range(60):
                await client.send("recent", random.randbytes(2_000), partition=number % 6)
        for node in cluster.nodes.values():
            node.pause()
        for node_id, node in cluster.nodes.items():
            node.kill()
            if node_id in damaged:
                cut_wal(node, 9_000 if node_id == 1 else 2_000)
            node.start()

        async def lacking():
            ended = await quorumq(
                cluster, "--timeout", "2", "cluster", "recover", "--all", "--dry-run"
            )
            return "" if ended.out.count("has salvaged its data") == len(damaged) else ended

        # Each node starts three times, and tries for up to 30 s to rejoin through the others.
        await until_none(lacking, within_s=100)
        preview = await quorumq(cluster, "cluster", "recover", "--all", "--dry-run")
        assert "of the latest writes are lost" in preview.out
        assert "default/archive 0: any records from offset 40 on" in preview.out
        assert "the controller has no leader" in await refusal_to_delete(cluster)

        recovered = await quorumq(cluster, "cluster", "recover", "--all", "--yes")
        assert recovered.code == 0, recovered
        async with connect(cluster.servers) as client:
            assert await records_of(client, "archive") == archive
            recent = [record async for record in client.reader("recent", follow=False)]
            # Node 2 or 3 had each record, and the cut of a log touches at most two.
            assert len(recent) >= 60 - 4 * workers
            await until_healthy(client)
            for topic in ("archive", "recent"):
                await in_sync(client, topic)
            cluster.kill(2)
            await client.send("archive", b"survives a further failure")
            await cluster.restart(2)
            await in_sync(client, "archive")
            assert len(await records_of(client, "archive")) == len(archive) + 1
        assert "set-aside-1" in (await quorumq(cluster, "cluster", "health")).err
        await until_none(lambda: refusal_to_delete(cluster))
        assert not any(cluster.nodes[1].data_dir.rglob("set-aside-*"))


@pytest.mark.longer
async def test_a_damaged_member_keeps_the_partitions_that_only_it_has():
    async with LocalCluster() as cluster, connect(cluster.servers) as client:
        await client.admin.create_topic("single", partitions=3, replication_factor=1)
        await client.admin.create_topic("shared")
        for partition in range(3):
            await client.send("single", b"kept", partition=partition)
        await fill(client, "shared", Random(1), 20, 500)
        shared = await records_of(client, "shared")
        await in_sync(client, "shared")
        cluster.kill(2)
        cut_wal(cluster.nodes[2], 2_000)
        await cluster.restart(2, timeout_s=WITHIN_S)

        await until_healthy(client)
        await in_sync(client, "shared")
        assert [r.value async for r in client.reader("single", follow=False)] == [b"kept"] * 3
        await client.admin.transfer_leader("shared", 0, to_node_id=2)
        assert await records_of(client, "shared") == shared


@pytest.mark.exhaustive
async def test_set_aside_data_that_blocks_a_rebuild_is_named_and_deleted():
    settings = SOON_DEAD | {"disk_free_bytes_min": "96MiB", "write_buffer_bytes": "4MiB"}
    cluster = LocalCluster(settings=settings)
    with small_disk(cluster.nodes[1].data_dir, megabytes=400) as disk:
        cluster.keep_files = True  # A mount point cannot be deleted.
        async with cluster, connect(cluster.servers) as client:
            await client.admin.create_topic("orders")
            await fill(client, "orders", Random(1), 254, 900_000)
            await client.send("orders", bytes(3_000))
            await in_sync(client, "orders")
            cluster.kill(1)
            cut_wal(cluster.nodes[1], 1 << 30)
            await cluster.restart(1, timeout_s=WITHIN_S)

            async def lacking():
                if "catch-up waits: it needs" not in cluster.nodes[1].log_path.read_text():
                    return "a catch-up that waits for space"
                health = await quorumq(cluster, "cluster", "health")
                is_named = str(disk / "set-aside-1") in health.err
                return "" if is_named and "in sync, on node 1" in health.out else health

            await until_none(lacking)
            await until_none(lambda: refusal_to_delete(cluster))
            await in_sync(client, "orders")
            assert not any(disk.glob("set-aside-*"))
    shutil.rmtree(cluster.base_dir)
