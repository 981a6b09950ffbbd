"""Checks the format, the locks and the pruning of a store, without a cluster.

format_1.json holds the files of a backup of format 1. If it can no longer be read, the format has
changed: that needs a new version and code that still reads this one, not a new file.
"""

import base64
import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from node.cli.backup import locks, manifest, reader
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.prune import prune
from node.cli.backup.transfer import TransferProgress
from node.cli.backup.verify import verify
from node.store.objects.locations import open_store
from node.store.objects.store import StoreFailed

FILES = json.loads(Path(__file__).with_name("format_1.json").read_text())


@pytest.fixture
def store(tmp_path):
    store = open_store(str(tmp_path))
    for name, data in FILES.items():
        store.put(name, base64.b64decode(data))
    return store


@pytest.fixture
def backup(store):
    return reader.find_backup(store, None, [])


async def test_format_1_can_be_read(store, backup):
    assert await verify(store, backup, backup.topics, TransferProgress()) == {1}
    catalog = reader.read_catalog(store, backup)
    assert [row.name for row in catalog.subscriptions] == ["work", "audit"]
    assert [row.name for row in catalog.producers] == ["default/loader"]
    (files,) = backup.topics[0].partitions
    state = reader.read_state(store, files)
    assert state.positions.get(catalog.subscriptions[1].subscription_id).position == 3
    assert state.queues.get(catalog.subscriptions[0].subscription_id).leased_records == 1
    (batches,) = reader.read_batches(store, files, state.live_ranges())
    assert [batch.base_offset for batch in batches] == list(range(8))
    assert b"acked" in batches[0].batch


def test_backups_of_several_clusters_need_a_choice(store, backup):
    empty = replace(backup, backup_id="29990101T000000000Z-00000000", cluster_id="new", topics=[])
    reader.check_unambiguous(store, backup, [])
    manifest.write_manifest(store, empty)
    with pytest.raises(BackupFailed, match=f"several clusters.*{backup.backup_id}"):
        reader.check_unambiguous(store, reader.find_backup(store, None, []), [])
    reader.check_unambiguous(store, backup, [backup.topics[0].name])


def test_only_the_last_folder_of_a_new_store_is_created(tmp_path):
    open_store(str(tmp_path / "new"), may_be_new=True)
    with pytest.raises(StoreFailed, match="there is no folder"):
        open_store(str(tmp_path / "unmounted/new"), may_be_new=True)


def test_a_newer_format_is_refused(store, backup):
    store.put(manifest.manifest_name(backup.backup_id), b'{"format": 3}')
    with pytest.raises(BackupFailed, match="has format 3"):
        reader.find_backup(store, None, [])


@pytest.mark.parametrize(("chunks", "problem"), [([], "offset 0"), (["../x"], "file name")])
async def test_a_manifest_must_name_the_right_files(store, backup, chunks, problem):
    backup.topics[0].partitions[0].chunks[:] = chunks
    manifest.write_manifest(store, backup)
    with pytest.raises(BackupDamaged, match=problem):
        await verify(store, reader.find_backup(store, None, []), backup.topics, TransferProgress())


async def test_pruning_keeps_what_each_cluster_needs_and_foreign_files(store, backup):
    for day, cluster_id in ((1, "another"), (2, backup.cluster_id)):
        backup_id = f"2000010{day}T000000000Z-00000000"
        manifest.write_manifest(store, replace(backup, backup_id=backup_id, cluster_id=cluster_id))
    unused = manifest.blob_name(1, "0" * 64)
    for name in (unused, "blobs/notes.txt", "tmp/part-abc", "tmp/notes.txt"):
        store.put(name, b"x")
    pruned = await prune(store, 1, ())
    assert pruned.backup_ids == ["20000102T000000000Z-00000000"]
    assert sorted(pruned.files) == [unused, "tmp/part-abc"]
    await verify(store, backup, backup.topics, TransferProgress())


async def test_a_damaged_manifest_stops_pruning_until_it_is_named(store, backup):
    store.put(manifest.manifest_name(backup.backup_id), b"{")
    with pytest.raises(BackupDamaged, match="Remove it with --backup"):
        await prune(store, 1, ())
    assert all(store.get(name) for name in backup.files())
    assert set((await prune(store, None, [backup.backup_id])).files) == backup.files()


@pytest.mark.parametrize("kinds", [("create", "prune"), ("prune", "create"), ("prune", "prune")])
async def test_pruning_excludes_other_writers(store, kinds):
    async with locks.locked(store, kinds[0]):
        with pytest.raises(BackupFailed, match="STORE_LOCKED"):
            async with locks.locked(store, kinds[1]):
                pass
    assert store.files(locks.LOCKS) == {}


@pytest.mark.parametrize(
    ("location", "endpoint", "message"),
    [
        ("", None, "must be a folder"),
        ("gs://bucket", None, "must be a folder"),
        ("s3:///prefix", None, "must be a folder"),
        ("s3:/bucket/prefix", None, "must be a folder"),
        ("no-such-folder", None, "there is no folder"),
        ("folder", "http://127.0.0.1:1", "needs a store like"),
        ("s3://bucket", "http://127.0.0.1:1", "needs the package boto3"),
    ],
)
def test_an_unusable_store_is_explained(monkeypatch, location, endpoint, message):
    monkeypatch.setitem(sys.modules, "boto3", None)
    monkeypatch.delitem(sys.modules, "node.store.objects.s3", raising=False)
    with pytest.raises(StoreFailed, match=message):
        open_store(location, endpoint)
