"""Each optional system call may be absent from Python, or refused by a sandbox."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.base import system_calls

CALLS = "pidfd_open", "memfd_create", "posix_fallocate", "sched_getaffinity", "sched_getscheduler"


@pytest.fixture(autouse=True, params=["present", "absent", "refused"])
def system(request, monkeypatch):
    def refuse(*_arguments):
        raise OSError(errno.EPERM, "refused")

    for name in CALLS:
        if request.param == "absent":
            monkeypatch.delattr(os, name, raising=False)
            monkeypatch.setattr(system_calls, "_LIBC", object())
        elif request.param == "refused":
            monkeypatch.setattr(os, name, refuse, raising=False)


async def test_the_end_of_a_process_is_noticed():
    with subprocess.Popen(["sh", "-c", "sleep 0.05; exit 3"]) as process:
        assert await system_calls.exit_code(process) == 3
        assert await system_calls.exit_code(process) == 3


def test_a_private_file_can_be_read_by_its_path():
    with system_calls.private_file() as (file, path):
        file.write(b"key")
        assert Path(path).read_bytes() == b"key"
        if sys.platform == "linux":  # A crash must not leave a key in a directory.
            assert os.fstat(file.fileno()).st_nlink == 0
    assert not Path(path).exists()


def test_a_memory_file_holds_data_and_has_no_name():
    with open(system_calls.memory_file("totals"), "wb", buffering=0) as file:
        file.write(b"sum")
        assert os.pread(file.fileno(), 3, 0) == b"sum"
        assert os.fstat(file.fileno()).st_nlink == 0


def test_space_is_allocated(tmp_path):
    with (tmp_path / "ballast").open("wb") as file:
        system_calls.allocate(file.fileno(), 100_000)
        system_calls.start_writeback(file.fileno(), 0, 100_000)
        assert os.fstat(file.fileno()).st_size == 100_000


def test_there_is_a_processor():
    assert system_calls.allowed_cpus() >= 1


def test_batch_scheduling_ends_with_its_block():
    def policy():
        return Path("/proc/thread-self/stat").read_text().rpartition(")")[2].split()[38]

    before = policy()
    with pytest.raises(KeyError), system_calls.batch_scheduling():
        raise KeyError
    assert policy() == before
