"""Finds the processes of a node: its supervisor and workers, which form one process group."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

_WORKER_MODULE = "node.workers"
_POLL_S = 0.005


def living_processes(group: int) -> list[int]:
    """Returns the processes of a group that still have a thread, and so may still hold files."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            state, _, its_group, *rest = (process / "stat").read_bytes().rpartition(b")")[2].split()
            threads = int(rest[14])
            if int(its_group) == group and (state != b"Z" or threads > 1):
                found.append(int(process.name))
    return found


def wait_until_ended(group: int) -> None:
    """Waits for a killed group. Workers are not children of this process, so it has to poll."""
    while living_processes(group):
        time.sleep(_POLL_S)


def worker_pids(group: int) -> dict[int, int]:
    """Returns the process id of each running worker, by its number."""
    found = {}
    for pid in living_processes(group):
        with suppress(OSError):
            words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
            if words[-2:-1] == [_WORKER_MODULE]:
                found[int(words[-1])] = pid
    return found
