"""A disk whose power can be cut (disk.c, store.c), and who drives it.

What was flushed survives a power loss, byte for byte. What was not may go: all of it, all of one
file and nothing of the next, or some pages of a file, old and new sectors side by side, and any
part of an end that was added. Names come back as they were at one moment, the last flush of a
folder or a later one, as with the one journal of ext4; but the flush of a file alone does not keep
its name, though ext4 would. After a flush that failed the data can still be read and counts as
written, and is gone after the next power loss, as on Linux.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from enum import IntEnum
from pathlib import Path

_HERE = Path(__file__).parent
_FLAGS = ("-std=c23", "-O2", "-pthread")


class Requests(IntEnum):
    """The requests that are slow or hang. The values are those of disk.c."""

    FLUSHES = 1
    WRITES = 2  # This includes flushes and changes of names.


class DiskFailed(Exception):
    """The disk did not do what it was told to."""


def missing() -> str:
    """What a disk needs and this machine lacks, and how to get it. Empty = nothing."""
    if shutil.which("gcc") is None:
        return "there is no C compiler: install gcc"
    if not Path("/usr/include/linux/fuse.h").exists():
        return "there is no linux/fuse.h: install linux-libc-dev or kernel-headers"
    if not Path("/dev/fuse").exists():
        return "there is no /dev/fuse: load the module fuse, or give the container the device"
    return "" if os.geteuid() == 0 else "only root can mount"


class FaultyDisk:
    """Mounted on `mount` from the begin to `close`, or until this process ends; then all that it
    holds is gone. `contents`: a folder with room for the data, which nobody sees there."""

    def __init__(self, mount: Path, *, contents: Path, builds: Path) -> None:
        self.mount = mount
        self._process = subprocess.Popen(
            [_compiled(builds, "disk.c", "store.c"), mount, contents],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Ctrl-C is for the run, which then closes its disks
        )
        self._answer("mount")

    def lose_power(self, seed: int) -> dict[str, int]:
        """The power goes: flushes under way save nothing. It comes back when those who use the disk
        are gone, who must be dying. Tells how many files, bytes and names were lost."""
        return self._tell(f"lose {seed}")

    def fail_syncs(self, count: int) -> None:
        """The next ones answer EIO."""
        self._tell(f"fail-syncs {count}")

    def limit_room(self, free_bytes: int | None) -> None:
        """None: as much as there was at the begin."""
        self._tell(f"room {-1 if free_bytes is None else free_bytes}")

    def delay(self, ms: int, requests: Requests = Requests.FLUSHES) -> None:
        """The requests, and every read that the kernel's cache cannot answer, take longer."""
        self._tell(f"delay {ms} {requests:d}")

    def hang(self, requests: Requests | None) -> None:
        """The requests wait until a call with None. Even SIGKILL ends no process that waits."""
        self._tell(f"hang {requests or 0:d}")

    def take_counts(self) -> dict[str, int]:
        """Since the last call: failed_syncs, full_writes (refused for lack of room), delayed."""
        return self._tell("counts")

    def close(self) -> None:
        """Nobody should use it any more. Idempotent."""
        if self._process.stdin and not self._process.stdin.closed:
            self._process.stdin.close()
            self._process.wait()

    def _tell(self, command: str) -> dict[str, int]:
        assert self._process.stdin is not None
        self._process.stdin.write(command + "\n")
        self._process.stdin.flush()
        return self._answer(command)

    def _answer(self, command: str) -> dict[str, int]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise DiskFailed(f"the disk of {self.mount} ended with {self._process.wait()}")
        answer: dict[str, int] = json.loads(line)
        if "error" in answer:
            raise DiskFailed(f"the disk of {self.mount} cannot do `{command}`: {answer['error']}")
        return answer


def flush_gate(builds: Path) -> Path:
    """Returns the library that all users of a disk must preload, or none; see flush_gate.c."""
    return _compiled(builds, "flush_gate.c", flags=("-shared", "-fPIC"))


def _compiled(folder: Path, *names: str, flags: tuple[str, ...] = ()) -> Path:
    """The program, made once for each state of its sources."""
    sources = b"".join((_HERE / name).read_bytes() for name in (*names, "store.h"))
    program = folder / f"disk-{hashlib.sha256(sources).hexdigest()[:16]}"
    if not program.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as temporary:
            made = Path(temporary) / "disk"
            files = [_HERE / name for name in names]
            subprocess.run(["gcc", *_FLAGS, *flags, "-o", made, *files], check=True)
            made.rename(program)
    return program
