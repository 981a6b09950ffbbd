"""What processes use, from /proc: client and nodes share the cores, so each is shown."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = resource.getpagesize()
_IDLE = (3, 4)  # of the fields of /proc/stat: idle and waiting for disk
_FIELDS = 8  # the rest, guests, is counted among these already
CLIENT = "client"


@dataclass(frozen=True, slots=True)
class Usage:
    """`cpu_percent`: of one core, over the time measured. `rss_mb`: the most that was seen, in
    units of 10^6 bytes."""

    cpu_percent: float
    rss_mb: float


class UsageMeter:
    """Of processes that live as long as it measures, from `begin` on. `sample` now and then, so
    that a peak of memory is seen."""

    def __init__(self, pids: Mapping[int, int]) -> None:
        self._names = {f"node-{node_id}": pid for node_id, pid in pids.items()}
        self._names[CLIENT] = os.getpid()
        self._cpu_s: dict[str, float] = {}
        self._rss: dict[str, int] = {}
        self._machine_s = 0.0
        self._began = 0.0

    def begin(self) -> None:
        self._began = time.monotonic()
        self._machine_s = machine_cpu_s()
        self._rss.clear()
        for name, pid in self._names.items():
            self._cpu_s[name] = cpu_s(pid)
        self.sample()

    def sample(self) -> None:
        for name, pid in self._names.items():
            self._rss[name] = max(self._rss.get(name, 0), rss_bytes(pid))

    def end(self) -> tuple[dict[str, Usage], float]:
        """By process: `client`, `node-1`, ...; and the percent of a core that everything else on
        the machine used meanwhile, what a hypervisor took away included."""
        self.sample()
        seconds = time.monotonic() - self._began
        used = {name: cpu_s(pid) - self._cpu_s[name] for name, pid in self._names.items()}
        others_s = machine_cpu_s() - self._machine_s - sum(used.values())
        usages = {
            name: Usage(
                cpu_percent=round(100 * used[name] / seconds, 1),
                rss_mb=round(self._rss[name] / 1e6, 1),
            )
            for name in self._names
        }
        return usages, round(100 * max(0.0, others_s) / seconds, 1)


class CpuMeter:
    """Measures the CPU time per message of a broker's processes, between `start` and `stop`.

    `pids` is a function because a restarted node has another id.
    """

    def __init__(self, pids: Callable[[], Iterable[int]]) -> None:
        self._pids = pids
        self._used_at_start_s = 0.0
        self._us_per_message: float | None = None

    def start(self) -> None:
        self._used_at_start_s = self._used_s()

    def stop(self, messages: int) -> None:
        self._us_per_message = 1e6 * (self._used_s() - self._used_at_start_s) / messages

    def take_us_per_message(self) -> float | None:
        """Returns the last result and forgets it, or returns None if there is none."""
        result = self._us_per_message
        self._us_per_message = None
        return result

    def _used_s(self) -> float:
        return sum(map(cpu_s, self._pids()))


def machine_cpu_s() -> float:
    """Core seconds that were not idle since the machine started."""
    fields = Path("/proc/stat").read_text().partition("\n")[0].split()[1 : 1 + _FIELDS]
    busy = sum(int(ticks) for i, ticks in enumerate(fields) if i not in _IDLE)
    return busy / _TICKS_A_SECOND


def cpu_s(pid: int) -> float:
    """User and system time so far; 0 for a process that is gone."""
    try:
        after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(after_name[11]) + int(after_name[12])) / _TICKS_A_SECOND


def rss_bytes(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE_BYTES
    except OSError:
        return 0


def peak_rss_mb(pid: int) -> float:
    """Returns the kernel's high-water mark of a process's memory, or 0 if the process is gone."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0.0
    fields = status.partition("VmHWM:")[2].split()
    return int(fields[0]) * 1024 / 1e6 if fields else 0.0


def reset_peak_rss(pid: int) -> None:
    """Lowers the high-water mark of a process's memory to its current size."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def device_written_bytes() -> int:
    """Returns the bytes that the whole machine has written to block devices.

    A process's `write_bytes` would count a whole folio of up to 2 MiB for each small overwrite.
    """
    return int(Path("/proc/vmstat").read_text().partition("\npgpgout ")[2].split()[0]) * 1024


def loopback_bytes() -> int:
    """Returns the traffic on the loopback interface of this network namespace, with headers."""
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


def open_descriptors(pid: int) -> int:
    """Returns the number of files and sockets that a running process has open."""
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def disk_bytes(folder: str) -> int:
    """Returns the disk space allocated to the files under a folder."""
    blocks = 0
    for path in Path(folder).rglob("*"):
        with suppress(FileNotFoundError):  # a compaction has just deleted it
            blocks += path.stat().st_blocks
    return blocks * 512
