"""Tests the files of spilled messages on a real disk."""

import pytest

from node.base.startup import DataFolderUnusable
from node.store.storage.folder import SPILL, DataFolder, FolderLimits
from node.store.storage.spill_files import SpillFolder
from tests.simulation.cluster import SimDisk

LIMITS = FolderLimits(disk_free_bytes_min=0, ballast_bytes=0)


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_pages_are_checked_and_deleted(tmp_path, is_encrypted):
    path = tmp_path / SPILL
    files = SpillFolder(path, SimDisk(), disk_free_bytes_min=0, is_encrypted=is_encrypted)
    for number in range(3):
        await files.write(number, b"page %d" % number)
    assert await files.read(1) == b"page 1"
    stored = (path / "2").read_bytes()
    assert (b"page" in stored) != is_encrypted
    for damaged in (b"", bytes((stored[0] ^ 1,)) + stored[1:]):
        (path / "2").write_bytes(damaged)
        with pytest.raises(OSError, match="checksum"):
            await files.read(2)
    await files.delete([0, 2])
    assert [file.name for file in path.iterdir()] == ["1"]
    await files.close()
    assert not path.exists()


async def test_the_space_of_replicated_data_is_never_used(tmp_path):
    disk = SimDisk(free_bytes=3 << 60)
    files = SpillFolder(tmp_path / SPILL, disk, disk_free_bytes_min=1 << 60)
    assert files.room_bytes == 1 << 60
    with pytest.raises(OSError, match="reserved"):
        await files.write(0, b"page")
    disk.full = True
    assert files.room_bytes == 0
    await files.close()


@pytest.mark.parametrize("has_identity", [True, False])
def test_a_start_deletes_the_pages_of_a_crashed_process(tmp_path, has_identity):
    DataFolder.open(tmp_path, node_id=1, limits=LIMITS).close()
    (tmp_path / SPILL).mkdir()
    (tmp_path / SPILL / "0").write_bytes(b"page")
    if not has_identity:
        (tmp_path / "identity.json").unlink()
    DataFolder.open(tmp_path, node_id=1, limits=LIMITS).close()
    assert not (tmp_path / SPILL).exists()


def test_a_foreign_directory_of_that_name_is_kept(tmp_path):
    (tmp_path / SPILL).mkdir()
    with pytest.raises(DataFolderUnusable, match="not a data folder"):
        DataFolder.open(tmp_path, node_id=1, limits=LIMITS)
    assert (tmp_path / SPILL).exists()
