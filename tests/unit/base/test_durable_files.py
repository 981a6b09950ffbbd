"""Checks what is on disk at each sync, which is all that a power cut is sure to leave."""

import os
from pathlib import Path

import pytest

from node.base.durable_files import write_durably
from node.base.encryption.key_file import create_key_file
from node.cli.framework.context_file import write_private


@pytest.fixture
def synced(monkeypatch):
    """Lists the bytes of each synced file, and the names in each synced directory."""
    seen, fsync = [], os.fsync

    def recording(file):
        path = Path(f"/proc/self/fd/{file if isinstance(file, int) else file.fileno()}")
        seen.append(os.listdir(path) if path.is_dir() else path.read_bytes())
        fsync(file)

    monkeypatch.setattr(os, "fsync", recording)
    return seen


@pytest.mark.parametrize(
    "write", [create_key_file, lambda path: write_private(path, "secret")], ids=["key", "token"]
)
def test_a_new_file_is_synced_before_its_name(tmp_path, synced, write):
    write(tmp_path / "new")
    assert synced == [(tmp_path / "new").read_bytes(), ["new"]]
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o600


def test_a_file_that_must_be_new_does_not_replace_another(tmp_path):
    write_durably(tmp_path / "key", b"first", replace=False)
    with pytest.raises(FileExistsError):
        write_durably(tmp_path / "key", b"second", replace=False)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"key": b"first"}


def test_a_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch):
    write_durably(tmp_path / "file", b"old")
    monkeypatch.setattr(os, "fsync", lambda _: os.write(-1, b""))
    with pytest.raises(OSError, match="Bad file descriptor"):
        write_durably(tmp_path / "file", b"new")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"old"}


def test_a_temporary_file_that_a_crash_has_left_is_replaced(tmp_path):
    (tmp_path / "temporary").write_bytes(b"a longer leftover")
    write_durably(tmp_path / "file", b"new", via=tmp_path / "temporary")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"new"}
