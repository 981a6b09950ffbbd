"""Checks encrypted stores and the commands that read them, without a cluster."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.base.encryption.keys import Key, Keyring
from node.base.startup import WrongKey
from node.cli.backup import locks, manifest, reader
from node.cli.backup.encryption import ENCRYPTED, KEY_FILES, unlock
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.partition_copy import Destination
from node.cli.backup.prune import prune
from node.cli.backup.transfer import TransferProgress
from node.cli.backup.verify import verify
from node.cli.root import run
from node.store.objects.folder import FolderStore

CLEAR = json.loads(Path(__file__).with_name("format_1.json").read_text())
FILES = {name: base64.b64decode(data) for name, data in CLEAR.items()}
OLD, NEW = Key(b"o" * 32), Key(b"n" * 32)


def ring(*keys):
    return Keyring(keys)


def snapshot(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def filled(store):
    for name, data in FILES.items():
        store.put(name, data)
    return store


async def check(store):
    backup = reader.find_backup(store, None, [])
    assert await verify(store, backup, backup.topics, TransferProgress()) == {1}


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store"


@pytest.fixture
def raw(folder):
    return FolderStore(folder)


@pytest.fixture
def store(raw):
    return filled(unlock(raw, ring(OLD), creates=True))


async def test_files_are_found_again_and_reveal_neither_content_nor_checksums(store, raw, folder):
    await check(again := unlock(raw, ring(OLD)))
    reusable = Destination(again, TransferProgress()).intact_files()
    assert reusable == set(filter(manifest.is_data_file, FILES))
    stored = b"".join(bytes(path) + data for path, data in snapshot(folder).items())
    for text in (b"acked", b"default/", b"loader", *(name[-16:].encode() for name in reusable)):
        assert text in b"".join(FILES.values())
        assert text not in stored
    assert manifest.backup_ids(raw) == []  # as an earlier release sees it


def test_the_longest_name_fits_a_file_system(store):
    numbers = "-".join([str(2**64)] * 4)
    store.put(name := f"records/t1-2/0/{numbers}-9999999999-{'0' * 64}", b"")
    assert name in store.files(manifest.RECORDS)


@pytest.mark.parametrize("command", [["list"], ["verify", "--offline"], ["prune", "--yes"]])
def test_a_wrong_or_missing_key_changes_nothing(store, folder, tmp_path, capsys, command):
    store.put(manifest.blob_of(b"orphan"), b"orphan")
    before, arguments = snapshot(folder), ["backup", *command, str(folder)]
    (key_file := tmp_path / "key").write_text(NEW.text)
    for options, problem in (
        ([], "WRONG_KEY: the backups"),
        ([f"--encryption-key-file={key_file}"], f"WRONG_KEY: the store {folder} is encrypted with"),
        ([f"--encryption-key-file={key_file}x"], "WRONG_KEY: cannot read"),
        (["--encryption-key-command=false"], "KEY_COMMAND_FAILED"),
        (["--encryption-key-command="], "USAGE"),
    ):
        assert run([*arguments, *options]) != 0
        assert problem in capsys.readouterr().err
    assert snapshot(folder) == before
    assert run([*arguments, f"--encryption-key-command=echo {OLD.text}"]) == 0


async def test_clear_and_encrypted_backups_are_never_mixed(store, raw, tmp_path):
    with pytest.raises(WrongKey):
        unlock(raw, None, creates=True)
    clear = filled(FolderStore(tmp_path / "clear"))
    for creates in (False, True):
        with pytest.raises(BackupFailed, match="not encrypted"):
            unlock(clear, ring(OLD), creates=creates)
    await check(unlock(clear, None))


async def test_a_backup_rotates_the_key_without_rewriting_data(store, raw, folder):
    before = snapshot(folder)
    await check(unlock(raw, ring(NEW, OLD)))
    assert snapshot(folder) == before
    unlock(raw, ring(NEW, OLD), creates=True)
    changed = {path for path, data in snapshot(folder).items() if before[path] != data}
    assert changed == {folder / name for name in KEY_FILES}
    await check(unlock(raw, ring(NEW)))
    with pytest.raises(WrongKey):
        unlock(raw, ring(OLD))
    raw.put(KEY_FILES[1], before[folder / KEY_FILES[1]])  # The rotation was interrupted.
    for key in (OLD, NEW):
        await check(unlock(raw, ring(key)))


async def test_one_copy_of_the_key_suffices_and_a_lost_key_is_not_replaced(store, raw):
    for name in KEY_FILES:
        raw.put(name, raw.get(name)[:-9] + b'0000000"}')
        await check(unlock(raw, ring(OLD), creates=True))
    for name in KEY_FILES:
        raw.delete(name)
    with pytest.raises(BackupDamaged, match="missing or damaged"):
        unlock(raw, ring(OLD), creates=True)


def test_first_backups_that_start_together_agree_on_a_key(raw):
    def begin(number):
        store = unlock(raw, ring(OLD), creates=True)
        store.put(manifest.blob_of(data := b"%d" % number), data)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(begin, range(3)))
    assert len(unlock(raw, ring(OLD)).files(manifest.BLOBS)) == 3
    assert raw.files(locks.LOCKS) == {}


async def test_damage_names_the_stored_file(store, raw):
    first, second = sorted(raw.files(ENCRYPTED + manifest.BLOBS))[:2]
    content = raw.get(first)
    for damaged in (b"", content[:-1], raw.get(second)):
        raw.put(first, damaged)
        with pytest.raises(BackupDamaged, match=f"{first} has a wrong checksum"):
            await check(store)


async def test_pruning_removes_orphans_and_shares_its_locks(store, raw):
    store.put(orphan := manifest.blob_of(b"orphan"), b"orphan")
    raw.put(foreign := f"{ENCRYPTED}blobs/00/notes.txt", b"x")
    async with locks.locked(raw, "create"):
        with pytest.raises(BackupFailed, match="STORE_LOCKED"):
            await prune(store, 1, ())
    assert (await prune(store, 1, ())).files == {orphan: 6}
    await check(store)
    await prune(store, None, manifest.backup_ids(store))
    assert set(raw.files(ENCRYPTED)) == {*KEY_FILES, foreign}


async def test_the_first_encrypted_format_can_be_read(raw):
    """If this fails, the format has changed. That needs a new version, not a new file."""
    for name, data in json.loads(Path(__file__).with_name("encrypted_1.json").read_text()).items():
        raw.put(name, base64.b64decode(data))
    await check(unlock(raw, ring(OLD)))
