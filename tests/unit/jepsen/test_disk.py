"""The disk of jepsen/, against a program that knows what it flushed."""

import mmap
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from threading import Event

import pytest

from jepsen import disk
from jepsen.disk import FaultyDisk, Requests
from tests.tiers import tiered

BUILDS = Path(__file__).parents[3] / ".venv" / "jepsen"
SECTOR_BYTES = 512
NAMES = ("a", "b", "c", "d")
FILE_BYTES_MAX = 40_000

pytestmark = pytest.mark.skipif(bool(disk.missing()), reason=disk.missing())


@pytest.fixture
def tested(tmp_path: Path) -> Iterator[FaultyDisk]:
    for name in ("mount", "contents"):
        (tmp_path / name).mkdir()
    tested = FaultyDisk(tmp_path / "mount", contents=tmp_path / "contents", builds=BUILDS)
    yield tested
    tested.close()


def sync(path: Path) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        os.fsync(file)
    finally:
        os.close(file)


class Program:
    """Works on one folder and remembers, by inode, what must and what may be there."""

    def __init__(self, folder: Path, random: Random) -> None:
        self.folder = folder
        self.random = random
        self.synced: dict[int, bytes] = {}
        self.touched: dict[int, set[int]] = {}  # sectors that changed since
        self.synced_names: dict[str, int] = {}

    def names(self) -> dict[str, int]:
        return {entry.name: entry.inode() for entry in os.scandir(self.folder)}

    def act(self) -> None:
        path = self.folder / self.random.choice(NAMES)
        kind = self.random.choice(("write", "write", "write", "sync", "names", "cut", "move", "go"))
        if kind == "names":
            sync(self.folder)
            self.synced_names = self.names()
        elif kind == "write" or not path.exists():
            self.write(path)
        elif kind == "sync":
            sync(path)
            number = path.stat().st_ino
            self.synced[number] = path.read_bytes()
            self.touched[number] = set()
        elif kind == "cut":
            size = path.stat().st_size
            self.change(path, self.random.randint(0, size), size)
            os.truncate(path, self.random.randint(0, size))
            self.change(path, path.stat().st_size, size)
        elif kind == "move":
            path.rename(self.folder / self.random.choice(NAMES))
        else:
            path.unlink()

    def write(self, path: Path) -> None:
        file = os.open(path, os.O_RDWR | os.O_CREAT)
        begin = self.random.randint(0, min(os.fstat(file).st_size, FILE_BYTES_MAX))
        written = os.pwrite(file, self.random.randbytes(self.random.randint(1, 9000)), begin)
        os.close(file)
        self.change(path, begin, begin + written)

    def change(self, path: Path, begin: int, end: int) -> None:
        sectors = range(begin // SECTOR_BYTES, end // SECTOR_BYTES + 1)
        self.touched.setdefault(path.stat().st_ino, set()).update(sectors)

    def check(self, names_before: dict[str, int]) -> None:
        names = self.names()
        assert names in (self.synced_names, names_before), "names of two moments are mixed"
        for name, number in names.items():
            found = (self.folder / name).read_bytes()
            synced = self.synced.get(number, b"")
            for sector in range((len(synced) + SECTOR_BYTES - 1) // SECTOR_BYTES):
                place = slice(sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES)
                if sector not in self.touched.get(number, ()):
                    part = synced[place]
                    assert found[place][: len(part)] == part, f"{name}: {place} was flushed"
            self.synced[number] = found
            self.touched[number] = set()
        self.synced_names = names


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(4)))
def test_what_was_flushed_survives_and_the_rest_goes(tested: FaultyDisk, seed: int) -> None:
    random = Random(seed)
    program = Program(tested.mount, random)
    lost = {"files": 0, "bytes": 0, "names": 0}
    for _ in range(40):
        for _ in range(random.randint(1, 25)):
            program.act()
        names = program.names()
        for kind, count in tested.lose_power(random.getrandbits(32)).items():
            lost[kind] += count
        program.check(names)
    assert min(lost.values()) > 0, f"a disk that forgets nothing tests nothing: {lost}"


@pytest.mark.longer
def test_an_end_that_was_not_flushed_can_go_in_part(tested: FaultyDisk) -> None:
    path = tested.mount / "log"
    path.write_bytes(b"flushed")
    sync(path)
    sync(tested.mount)
    sizes = set()
    for seed in range(30):
        with path.open("ab") as file:
            file.write(b"x" * 20_000)
        tested.lose_power(seed)
        assert path.read_bytes().startswith(b"flushed")
        sizes.add(path.stat().st_size)
        os.truncate(path, 7)
        sync(path)
    assert 7 in sizes
    assert any(7 < size < 20_007 for size in sizes)


def test_a_store_into_a_mapped_file_needs_a_flush_too(tested: FaultyDisk) -> None:
    path = tested.mount / "mark"
    path.write_bytes(bytes(8192))
    sync(path)
    sync(tested.mount)
    found = set()
    for seed in range(12):
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 8192) as mapped:
            mapped[:4] = b"1111"
            os.fsync(file.fileno())
            mapped[:4] = b"2222"
        tested.lose_power(seed)
        found.add(path.read_bytes()[:4])
    assert found == {b"1111", b"2222"}


def test_a_second_flush_does_not_save_what_the_first_one_failed_to(tested: FaultyDisk) -> None:
    path = tested.mount / "log"
    path.write_bytes(b"a" * 10_000)
    sync(path)
    sync(tested.mount)
    tested.fail_syncs(1)
    with path.open("r+b") as file:
        file.write(b"b" * 20_000)
        file.flush()
        with pytest.raises(OSError, match="Input/output error"):
            os.fsync(file.fileno())
        os.fsync(file.fileno())
        file.write(b"c" * 4096)
        file.flush()
        os.fsync(file.fileno())
    assert path.read_bytes() == b"b" * 20_000 + b"c" * 4096
    assert tested.take_counts()["failed_syncs"] == 1
    tested.lose_power(1)
    # The page that "c" begins in was written once more, as a whole.
    kept = 20_000 // 4096 * 4096
    held = b"a" * 10_000 + bytes(kept - 10_000) + b"b" * (20_000 - kept) + b"c" * 4096
    assert path.read_bytes() == held


def test_a_full_disk_refuses_what_takes_room(tested: FaultyDisk) -> None:
    path = tested.mount / "log"
    path.write_bytes(b"a" * 10_000)
    tested.limit_room(4096)
    assert os.statvfs(tested.mount).f_bavail == 1
    with path.open("r+b", buffering=0) as file:
        file.write(b"b" * 3 * 4096)
        with pytest.raises(OSError, match="No space left"):
            file.write(b"b" * 5000)
        tested.limit_room(None)
        file.write(b"b" * 5000)
    assert tested.take_counts()["full_writes"] == 1


@pytest.mark.parametrize("requests", list(Requests))
def test_a_hanging_disk_answers_when_it_is_released(tested, requests):
    path = tested.mount / "a"
    path.write_bytes(b"old")
    has_written = Event()

    def write_and_flush():
        with path.open("r+b") as file:
            file.write(b"new")
        has_written.set()
        sync(path)

    with ThreadPoolExecutor() as threads:
        tested.hang(requests)
        try:
            work = threads.submit(write_and_flush)
            while not tested.take_counts()["delayed"]:
                assert not work.done()
            assert has_written.is_set() == (requests is Requests.FLUSHES)
            assert not work.done()
        finally:
            tested.hang(None)
        work.result()
    assert path.read_bytes() == b"new"
