"""What killed runs left behind is removed, and nothing else (jepsen/hosts.py)."""

from __future__ import annotations

import fcntl
from pathlib import Path

import pytest

from jepsen.hosts import PREFIX, remove_leftovers


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Of a run, in the folder in which we are."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "data"
    folder.mkdir()
    return folder


def test_what_a_killed_run_left_is_removed(data: Path) -> None:
    lock = data.parent / f"{PREFIX}killed"
    lock.write_text(str(data))
    remove_leftovers(data.parent)
    assert not data.exists()
    assert not lock.exists()


def test_a_run_that_goes_on_is_left_alone(data: Path) -> None:
    lock = data.parent / f"{PREFIX}running"
    lock.write_text(str(data))
    with lock.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        remove_leftovers(data.parent)
    assert data.exists()
    assert lock.exists()


def test_a_run_that_just_begins_has_nothing_to_remove(data: Path) -> None:
    """Its lock says nothing yet; an empty path would be the folder in which we are."""
    lock = data.parent / f"{PREFIX}new"
    lock.touch()
    remove_leftovers(data.parent)
    assert data.exists()
    assert lock.exists()
