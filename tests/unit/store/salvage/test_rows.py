"""The salvage reads RocksDB's files as RocksDB does, and loses no more than is damaged."""

import shutil
from contextlib import suppress
from random import Random

import pytest

from cluster.interfaces import LostDurableData
from node.store.salvage.checksums import Damage
from node.store.salvage.rows import SurvivingRows
from node.store.salvage.wal import read_batches
from node.store.storage.engine import EngineSettings, RocksEngine
from node.store.storage.folder import ENGINE, MARK
from node.store.storage.keys import COMMIT_NUMBER
from node.store.storage.wal_format import HEAD, TAG_BYTES
from tests import file_damage
from tests.tiers import tiered

SETTINGS = EngineSettings(write_buffer_bytes=256 << 10)


def key_of(number):
    return b"key-%05d" % number


def value_of(random):
    size = random.choice((0, 30, 300, 3_000, 6_000, 40_000 * (random.random() < 0.1)))
    return random.randbytes(size) if random.random() < 0.5 else b"%d" % size * (size // 4)


def write_randomly(engine, random, batches):
    for _ in range(batches):
        batch = engine.new_batch()
        for _ in range(random.randint(1, 4)):
            batch.put(key_of(random.randrange(1_500)), value_of(random))
        batch.delete(key_of(random.randrange(1_500)))
        if random.random() < 0.05:
            batch.delete_range(key_of(first := random.randrange(1_500)), key_of(first + 20))
        engine.write(batch)


@pytest.fixture(scope="module")
def crashed(tmp_path_factory):
    """Returns a directory as a crash leaves it, and the rows that RocksDB has in it."""
    running, random = tmp_path_factory.mktemp("running"), Random(1)
    engine = RocksEngine.create(running / ENGINE, mark_path=running / MARK, settings=SETTINGS)
    write_randomly(engine, random, 800)
    engine.close()
    engine = RocksEngine.open(running / ENGINE, mark_path=running / MARK)
    write_randomly(engine, random, 60)
    engine._database.flush_wal(True)
    engine._mark.set(engine.commit_number)
    engine._database.cancel_all_background(True)
    rows = dict(engine.scan(b"", COMMIT_NUMBER))
    live = {one["name"].lstrip("/") for one in engine._database.live_files()}

    def unused_tables(_, names):
        """A cancelled compaction leaves an incomplete one, which is no intact file."""
        return [name for name in names if name.endswith(".sst") and name not in live]

    def copy_unless_obsolete(source, target):
        with suppress(FileNotFoundError):  # RocksDB may still be deleting a flushed log.
            shutil.copy2(source, target)

    copy = tmp_path_factory.mktemp("crashed") / "data"
    shutil.copytree(running, copy, ignore=unused_tables, copy_function=copy_unless_obsolete)
    engine.close()
    return copy, rows


@pytest.fixture
def directory(crashed, tmp_path):
    return shutil.copytree(crashed[0], tmp_path / "data")


def salvaged(directory):
    damage = Damage()
    rows = SurvivingRows(directory, damage)
    return dict(rows), damage.findings(), rows.lost_batches


def test_intact_files_yield_what_rocksdb_yields(crashed):
    directory, rows = crashed
    assert all(any(directory.glob(pattern)) for pattern in ("*/*.sst", "*/*.blob", "*/*.log"))
    assert salvaged(directory) == (rows, [], 0)


@pytest.mark.parametrize("seed", tiered(range(40)))
@pytest.mark.parametrize("kind", ["table", "blob", "wal"])
def test_a_flipped_bit_loses_nothing(crashed, directory, kind, seed):
    random = Random(seed)
    file_damage.flip(file_damage.choose(directory, kind, random), random)
    rows, _, lost_batches = salvaged(directory)
    assert crashed[1].items() <= rows.items()
    assert not lost_batches


def test_a_table_without_its_index_keeps_its_blocks(crashed, directory):
    table = max(directory.glob("*/*.sst"), key=lambda path: path.stat().st_size)
    table.write_bytes(table.read_bytes()[:-300])
    rows, findings, _ = salvaged(directory)
    assert crashed[1].items() <= rows.items()
    assert findings == [f"{table.name}: the end of the file is damaged or missing"]


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["table", "blob", "wal"])
def test_a_destroyed_sector_costs_its_block(crashed, directory, kind):
    paths = sorted(directory.glob(file_damage.KINDS[kind]), key=lambda path: -path.stat().st_size)
    # The timing of RocksDB's compactions decides whether a file still has current values.
    for path in paths:
        content = bytearray(path.read_bytes())
        for at in range(len(content) // 8, len(content) - 512, len(content) // 8):
            content[at : at + 512] = bytes(512)
        path.write_bytes(content)
        rows, findings, lost_batches = salvaged(directory)
        if crashed[1].items() - rows.items():
            break
    assert 0 < len(crashed[1].items() - rows.items()) < len(crashed[1]) / 4
    assert findings or lost_batches


def test_a_truncated_manifest_does_not_make_rocksdb_delete_tables(tmp_path):
    path, mark = tmp_path / ENGINE, tmp_path / MARK
    engine = RocksEngine.create(path, mark_path=mark)
    manifest = max(path.glob("MANIFEST-*"))  # RocksDB deletes the earlier one in the background.
    size = manifest.stat().st_size
    write_randomly(engine, Random(1), 5)
    engine._database.flush()
    write_randomly(engine, Random(2), 5)
    engine._database.flush_wal(True)
    copy = shutil.copytree(tmp_path, tmp_path / "copy", ignore=shutil.ignore_patterns("copy"))
    engine.close()
    min((copy / ENGINE).glob("*.log")).unlink()  # RocksDB keeps it only to recycle it.
    (copy / ENGINE / manifest.name).write_bytes(manifest.read_bytes()[:size])

    with pytest.raises(LostDurableData, match="manifest"):
        RocksEngine.open(copy / ENGINE, mark_path=copy / MARK)
    assert any((copy / ENGINE).glob("*.sst"))


def test_any_flipped_bit_in_the_header_of_a_logged_batch_is_corrected(crashed, tmp_path):
    original = max(crashed[0].glob(file_damage.KINDS["wal"]))
    content = original.read_bytes()
    first_batch = next(read_batches(original, Damage()))
    log = tmp_path / original.name
    for bit in range(8 * (HEAD.size + TAG_BYTES)):
        flipped = bytearray(content)
        flipped[bit // 8] ^= 1 << bit % 8
        log.write_bytes(flipped)
        assert next(read_batches(log, Damage())) == first_batch, bit
