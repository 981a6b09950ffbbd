"""An encrypted data folder: its keys, its conversion and their interruptions."""

import asyncio
import contextlib
import itertools
import json
import shutil
from dataclasses import replace
from random import Random

import pytest

from cluster.interfaces import CorruptRow
from node.base import durable_files
from node.base.background.timing import poll_until
from node.base.encryption.key_file import create_key_file, rotate_key_file
from node.base.encryption.key_source import KeySource
from node.base.encryption.keys import Key, Keyring
from node.base.rpc.call import Deadline
from node.base.startup import DataFolderUnusable, NewerFormat, WrongKey
from node.store.salvage.checksums import Damage
from node.store.salvage.rows import SurvivingRows
from node.store.storage import conversion, data_key, durability, keys
from node.store.storage import folder as folders
from node.store.storage.encryption import Encryption
from node.store.storage.engine import EngineSettings, RocksEngine
from node.store.storage.folder import DataFolder, FolderLimits
from node.store.storage.page_tree import PageTree
from node.store.storage.set_aside import SetAsideData
from tests import file_damage
from tests.conformance.storage_backends import copy_at_rest, put
from tests.tiers import tiered

SECRET = b"planted-secret"
LIMITS = FolderLimits(disk_free_bytes_min=1 << 20, ballast_bytes=0)
SMALL = EngineSettings(write_buffer_bytes=1 << 20, block_cache_bytes=1 << 20)
KEY_FILES = ("data.key", "data.key.copy")


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(conversion, "_POLL_S", 0.005)


@pytest.fixture
def source(tmp_path):
    create_key_file(tmp_path / "keys")
    return KeySource(tmp_path / "keys")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "data"


def opened(path, source=None):
    keyring = source.read() if isinstance(source, KeySource) else source
    folder = DataFolder.open(path, node_id=1, limits=LIMITS, settings=SMALL, keyring=keyring)
    return contextlib.closing(folder)


def encryption_of(folder, source):
    return Encryption(folder, source, reserved_bytes=0)


def entry(group, index):
    return keys.index_key(keys.entry_prefix(group, 0), index)


def fill(engine, count=40):
    """Writes three groups in turn, with values for tables and blob files, and deletes a few."""
    random, rows = Random(1), {}
    for index in range(count):
        paddings = (b"", bytes(1_000), random.randbytes(1_000), random.randbytes(50_000))
        more = {entry(1 + index % 3, 4 * index + n): SECRET + one for n, one in enumerate(paddings)}
        put(engine, more.items())
        rows |= more
    for key in list(rows)[::7]:
        engine.open_batch().delete(key)
        del rows[key]
    put(engine, [])
    return rows


def entries_of(engine):
    return {key: value for key, value in engine.scan(b"", b"\xff" * 8) if key[8:9] == keys.ENTRY}


def files_with_secret(path):
    contents = {one.name: one.read_bytes() for one in path.rglob("*") if one.is_file()}
    forms = (SECRET, SECRET.hex().upper().encode())
    return [name for name, content in contents.items() if any(one in content for one in forms)]


def content_of(path):
    files = (one for one in path.rglob("*") if one.is_file() and one.name != "lock")
    return {one: one.read_bytes() for one in files}


def clear_folder(path, count=40):
    with opened(path) as folder:
        # As the first and the last key of a table, these names also reach the manifest.
        name = keys.page_prefix(0, 0) + b"t" + SECRET
        put(folder.engine, [(name, b"page")])
        rows = fill(folder.engine, count)
    assert any(name.startswith("MANIFEST") for name in files_with_secret(path))
    return rows


async def check_conversion(path, source, rows):
    with opened(path, source) as folder:
        assert folder.lost_durable_data is None
        assert entries_of(folder.engine) == rows
        encryption = encryption_of(folder, source)
        await encryption.convert()
        assert encryption.status().is_complete
        assert not files_with_secret(path)
    with opened(path, source) as folder:
        assert not folder.data_key.has_clear_text
        assert entries_of(folder.engine) == rows


def test_a_new_folder_holds_no_clear_text_and_is_refused_by_earlier_releases(
    path, source, monkeypatch
):
    with opened(path, source) as folder:
        rows = fill(folder.engine)
        assert encryption_of(folder, source).status().is_complete
        assert not files_with_secret(path)
        assert len(folder.database.get(entry(1, 1))) < 200  # It is compressed.
    with opened(path, source) as folder:
        snapshot = folder.engine.snapshot()
        put(folder.engine, [(entry(1, 1), b"later")])
        assert entries_of(snapshot) == rows
        assert next(folder.engine.scan(b"", entry(1, 2), reverse=True))[1] == b"later"
    monkeypatch.setattr(folders, "FORMAT_VERSION", folders.FORMAT_ENCRYPTED)
    with pytest.raises(NewerFormat):
        opened(path)


def test_an_unencrypted_folder_keeps_its_format(path):
    with opened(path) as folder:
        assert isinstance(folder.engine, RocksEngine)
    assert json.loads((path / "identity.json").read_text())["format_version"] == 2
    assert not data_key.has_key_file(path)


def test_a_changed_moved_or_clear_value_is_damage_until_it_is_overwritten(path, source):
    with opened(path, source) as folder:
        put(folder.engine, [(b"a", b"1"), (b"b", b"2")])
        sealed = folder.database.get(b"b")
        for damaged in (sealed[:-1], folder.database.get(b"a"), b"2"):
            put(folder.database, [(b"b", damaged)])
            with pytest.raises(CorruptRow):
                folder.engine.get(b"b")
            with pytest.raises(CorruptRow) as kept:
                list(folder.engine.scan(b"a", b"c"))
        put(folder.engine, [(b"b", b"repaired")])
    with opened(path, source) as folder:  # The error's traceback does not lock the database.
        assert (folder.engine.get(b"b"), kept.type) == (b"repaired", CorruptRow)


def test_a_wrong_or_missing_key_changes_nothing(path, source):
    with opened(path, source) as folder:
        put(folder.engine, [(b"a", b"1")])
    before = content_of(path)
    for keyring in (None, Keyring((Key.generate(),))):
        with pytest.raises(WrongKey, match=source.read().current.id):
            opened(path, keyring)
    assert content_of(path) == before


@pytest.mark.parametrize("fault", tiered(file_damage.FAULTS.values(), longer=3))
def test_one_key_file_repairs_the_other_and_the_loss_of_both_changes_nothing(path, source, fault):
    with opened(path, source) as folder:
        put(folder.engine, [(b"a", b"1")])
    for seed, name in enumerate(KEY_FILES):
        fault(path / name, Random(seed))
        with opened(path, source) as folder:
            assert folder.engine.get(b"a") == b"1"
    for name in KEY_FILES:
        fault(path / name, Random(1))
    before = content_of(path)
    for given in (source, None):
        with pytest.raises(DataFolderUnusable, match="missing or damaged"):
            opened(path, given)
    assert content_of(path) == before


def test_the_key_files_of_another_folder_are_not_taken_for_damage(path, tmp_path, source):
    for one in (path, tmp_path / "other"):
        with opened(one, source) as folder:
            put(folder.engine, [(b"a", b"1")])
    shutil.copy(tmp_path / "other" / "data.key", path)
    with pytest.raises(DataFolderUnusable, match="another database"):
        opened(path, source)
    with pytest.raises(DataFolderUnusable, match="another database"):
        list(SurvivingRows(path, Damage(), data_key.load_key(path, source.read())))
    (path / "data.key").unlink()
    with opened(path, source) as folder:
        assert folder.engine.get(b"a") == b"1"


@pytest.mark.longer
async def test_a_clear_copy_that_is_restored_beside_the_key_files_is_converted(
    path, tmp_path, source
):
    rows = clear_folder(tmp_path / "copy", 4)
    with opened(path, source):
        pass
    shutil.rmtree(path / "engine")
    shutil.copytree(tmp_path / "copy", path, dirs_exist_ok=True)
    await check_conversion(path, source, rows)


async def test_a_conversion_keeps_concurrent_writes_and_leaves_no_clear_text(path, source):
    rows, random = clear_folder(path), Random(2)
    shutil.copytree(path / "engine", path / "migration-trial" / "engine")
    with opened(path, source) as folder:
        encryption, percents = encryption_of(folder, source), []
        assert not encryption.status().is_complete
        converting = asyncio.ensure_future(encryption.convert())
        while not converting.done():
            key = random.choice(list(rows))
            rows[key] = SECRET + random.randbytes(random.choice([10, 5_000]))
            folder.engine.open_batch().put(key, rows[key])
            percents.append(encryption.status().converted_percent)
            await asyncio.sleep(0.002)
        await converting
        assert not files_with_secret(path)
        assert entries_of(folder.engine) == rows
    assert percents == sorted(percents)
    assert any(0 < one < 100 for one in percents)
    await check_conversion(path, source, rows)


@pytest.mark.longer
async def test_a_conversion_waits_for_the_readers_of_old_files(path, source):
    rows = clear_folder(path, 8)
    with opened(path, source) as folder:
        snapshot, encryption = folder.engine.snapshot(), encryption_of(folder, source)
        converting = asyncio.ensure_future(encryption.convert())
        assert not (await asyncio.wait([converting], timeout=0.3))[0]
        assert entries_of(snapshot) == rows
        snapshot.close()
        await converting
        assert not files_with_secret(path)


@pytest.mark.parametrize("step", tiered([3, 9, 0, 1, 6, 7, 8, 10, 11], quick=0, longer=2))
async def test_a_conversion_continues_after_a_crash(path, tmp_path, source, step):
    """A copy of the open folder is what a crash before that step would leave."""
    rows, steps, crashed = clear_folder(path), itertools.count(), tmp_path / "crashed"
    with opened(path, source) as folder:

        def crashing(work):
            def run(*arguments, **options):
                if next(steps) <= step:
                    shutil.rmtree(crashed, ignore_errors=True)
                    copy_at_rest(path, crashed)
                return work(*arguments, **options)

            return run

        engine = folder.engine
        engine.seal_clear_values = crashing(engine.seal_clear_values)
        engine.compact_range = crashing(engine.compact_range)
        await encryption_of(folder, source).convert()
    await check_conversion(crashed, source, rows)


@pytest.mark.parametrize("syncs", tiered(range(3), quick=0, longer=2))
async def test_turning_it_on_survives_a_crash_between_its_files(path, source, syncs, monkeypatch):
    rows, count = clear_folder(path, 4), itertools.count()
    with monkeypatch.context() as patch:
        for module in (durable_files, durability, folders):
            patch.setattr(module, "sync_directory", lambda _: 1 / (syncs - next(count)))
        with pytest.raises(ZeroDivisionError):
            opened(path, source)
    await check_conversion(path, source, rows)


@pytest.mark.exhaustive
async def test_a_conversion_needs_little_space_and_waits_for_it(path, source, monkeypatch):
    def used_bytes():
        with contextlib.suppress(FileNotFoundError):
            return sum(one.stat().st_size for one in (path / "engine").iterdir())
        return used_bytes()

    def free_bytes(_):
        free.append(capacity - used_bytes())
        return free[-1]

    rows, free = clear_folder(path, 1_000), []
    monkeypatch.setattr(RocksEngine, "disk_free_bytes", free_bytes)
    monkeypatch.setattr("node.store.storage.engine._SAMPLE_INTERVAL_S", 0)
    with opened(path, source) as folder:
        capacity, encryption = used_bytes() + (1 << 20), encryption_of(folder, source)
        converting = asyncio.ensure_future(encryption.convert())
        assert await poll_until(lambda: encryption.status().problems, 0.005, Deadline(10))
        assert "more free disk space" in encryption.status().problems[0]
        capacity += used_bytes() // 3
        await asyncio.wait_for(converting, 30)
        assert not encryption.status().problems
    assert min(free) > 0
    await check_conversion(path, source, rows)


@pytest.mark.longer
async def test_a_damaged_value_holds_up_the_conversion_and_is_reported(path, source):
    clear_folder(path, 8)
    file_damage.overwrite(next(path.glob("engine/*.blob")), Random(1))
    with opened(path, source) as folder:
        encryption = encryption_of(folder, source)
        converting = asyncio.ensure_future(encryption.convert())
        assert await poll_until(lambda: encryption.status().problems, 0.005, Deadline(10))
        assert "quorumq salvage" in encryption.status().problems[0]
        assert not encryption.status().is_complete
        converting.cancel()


@pytest.mark.longer
async def test_a_rotation_covers_set_aside_data_and_rewrites_none(path, source):
    with opened(path) as folder:
        folder.set_aside("in clear")
    with opened(path, source) as folder:
        await encryption_of(folder, source).convert()
        rows = fill(folder.engine, 4)
        folder.set_aside(SECRET.decode())
        put(folder.engine, [(b"a", b"1")])
        encryption, old = encryption_of(folder, source), source.read().current
        status = encryption.status()
        assert (status.is_complete, status.key_ids) == (False, [old.id])
        assert status.clear_text_paths == [str(path / "set-aside-1")]
        shutil.rmtree(path / "set-aside-1")
        before, new = content_of(path), rotate_key_file(source.file)
        await encryption.reload()
        assert (encryption.status().is_complete, encryption.status().key_ids) == (True, [new.id])
        changed = {one.name for one, content in content_of(path).items() if before[one] != content}
        assert changed - {"LOG"} == set(KEY_FILES)
    assert not files_with_secret(path)
    with opened(path, keyring := Keyring((new,))) as folder:
        assert folder.engine.get(b"a") == b"1"
    (aside,) = SetAsideData(path, keyring)
    assert aside.reason == SECRET.decode()
    assert dict(SurvivingRows(aside.path, Damage(), data_key.load_key(aside.path, keyring))) == rows


@pytest.mark.parametrize("content", ["", Key.generate().text], ids=["empty", "another key"])
async def test_unusable_keys_are_reported_and_not_adopted(path, source, content):
    with opened(path, source) as folder:
        encryption, good = encryption_of(folder, source), source.file.read_text()
        before = encryption.status()
        source.file.write_text(content)
        await encryption.reload()
        assert encryption.status().problems
        assert encryption.status().key_ids == before.key_ids
        source.file.write_text(good)
        await encryption.reload()
        assert encryption.status() == before


async def test_putting_back_the_previous_key_file_undoes_the_rotation(path, source):
    with opened(path, source) as folder:
        folder.set_aside("damaged")
        put(folder.engine, [(b"a", b"1")])
        encryption, previous = encryption_of(folder, source), source.file.read_text()
        before, new = encryption.status(), rotate_key_file(source.file)
        await encryption.reload()
        assert encryption.status().key_ids == [new.id]
        source.file.write_text(previous)
        await encryption.reload()
        assert encryption.status() == before
    with opened(path, source) as folder:
        assert folder.engine.get(b"a") == b"1"


async def test_a_key_file_that_all_can_read_is_reported(path, source):
    source.file.chmod(0o644)
    with opened(path, source) as folder:
        encryption = encryption_of(folder, source)
        assert "all users can read" in encryption.status().problems[0]
        source.file.chmod(0o440)
        await encryption.reload()
        assert not encryption.status().problems


def test_either_key_opens_a_folder_whose_rotation_was_interrupted(path, source):
    with opened(path, source) as folder:
        put(folder.engine, [(b"a", b"1")])
    old, new = source.read(), Keyring((Key.generate(),))
    copy = (path / "data.key.copy").read_bytes()
    for keyring in (old, new):
        folder.data_key.save(path, new)
        (path / "data.key.copy").write_bytes(copy)
        with opened(path, keyring) as reopened:
            assert reopened.engine.get(b"a") == b"1"


FILTER_PAGES = {b"facme\0/" + SECRET: b"counts", b"g\3" + SECRET: b"options"}
STATE_KEY = keys.page_prefix(1, 0) + b"g"


def folder_of_format_5(path, source, pages):
    with opened(path, source) as folder:
        put(folder.engine, [(keys.page_prefix(0, 0) + name, row) for name, row in pages.items()])
        put(folder.engine, [(STATE_KEY, b"state")])
    folders.write_identity(path, replace(folders.read_identity(path), format_version=5))


@pytest.mark.parametrize("syncs", tiered([2, 0, 1], quick=1, longer=2))
async def test_the_filters_of_format_5_are_hidden_despite_a_crash(path, source, syncs, monkeypatch):
    folder_of_format_5(path, source, FILTER_PAGES)
    assert files_with_secret(path)
    count = itertools.count()
    with monkeypatch.context() as patch:
        patch.setattr(durable_files, "sync_directory", lambda _: 1 / (syncs - next(count)))
        with pytest.raises(ZeroDivisionError):
            opened(path, source)
    await check_conversion(path, source, {})
    with opened(path, source) as folder:
        tree = PageTree(folder.engine, keys.page_prefix(0, 0))
        assert dict(tree.scan(b"f", b"h")) == FILTER_PAGES


async def test_format_5_loses_deleted_filters_and_stays_until_a_new_one(path, source):
    folder_of_format_5(path, source, FILTER_PAGES)
    database = RocksEngine.open(path / folders.ENGINE, mark_path=path / folders.MARK)
    with contextlib.closing(database):
        database.open_batch().delete_range(*keys.group_bounds(0))
        put(database, [])
    with opened(path, source) as folder:
        await encryption_of(folder, source).convert()
        assert not files_with_secret(path)
        assert folder.engine.get(STATE_KEY) == b"state"
        tree = PageTree(folder.engine, keys.page_prefix(1, 0))
        assert list(tree.scan(b"g", b"h")) == [(b"g", b"state")]
        tree.put(b"tname", b"topic")
        assert folders.read_identity(path).format_version == 5
        tree.put(b"gname", b"options")
        assert folders.read_identity(path).format_version == 6


def test_set_aside_data_of_format_5_counts_as_clear_text(path, source):
    folder_of_format_5(path, source, FILTER_PAGES)
    aside = folders.move_aside(path, "damaged")
    with opened(path, source) as folder:
        assert encryption_of(folder, source).status().clear_text_paths == [str(aside)]
