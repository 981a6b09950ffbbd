"""Tests how existing files are closed to other accounts."""

import os
import stat

import pytest

from node.base.private_files import make_log_private, make_tree_private

OTHER_ID = 54_321
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def file_at(path, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.parent.chmod(0o2775)
    path.touch()
    path.chmod(mode)
    return path


def test_a_tree_loses_only_the_rights_of_others(tmp_path, caplog):
    file = file_at(tmp_path / "data/engine/1.sst", 0o444)
    outside = file_at(tmp_path / "other/file")
    (tmp_path / "data/link").symlink_to(outside.parent)
    make_tree_private(tmp_path / "data")
    assert [mode_of(path) for path in (file.parent, file)] == [0o2700, 0o400]
    assert [mode_of(path) for path in (outside.parent, outside)] == [0o2775, 0o644]
    assert not caplog.text


@as_root
def test_the_directory_of_another_account_stays_but_its_contents_are_closed(tmp_path, caplog):
    file = file_at(tmp_path / "volume/identity.json")
    os.chown(file.parent, OTHER_ID, 0)
    make_tree_private(file.parent)
    assert (mode_of(file.parent), mode_of(file), caplog.text) == (0o2775, 0o600, "")

    foreign = file_at(file.with_name("durable.mark"))
    os.chown(foreign, OTHER_ID, 0)
    make_tree_private(file.parent)
    assert f"other accounts can read {foreign}" in caplog.text


@as_root
def test_a_log_stays_readable_for_a_group_that_the_operator_has_chosen(tmp_path):
    own, shared = file_at(tmp_path / "own"), file_at(tmp_path / "shared")
    os.chown(shared, -1, OTHER_ID)
    for file in (own, shared):
        make_log_private(file)
    assert (mode_of(own), mode_of(shared)) == (0o600, 0o640)
