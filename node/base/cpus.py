"""Counts the processors that this process can keep busy, for `workers = auto`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from node.base.system_calls import allowed_cpus


def usable_cpus(proc: Path = Path("/proc/self")) -> int:
    """Returns the smaller of the CPU affinity and the cgroup quota, rounded down, at least 1."""
    return max(1, int(min([allowed_cpus(), *cpu_quotas(proc)])))


def cpu_quotas(proc: Path) -> Iterator[float]:
    """Yields the quota, in processors, of this process's cgroup and of each visible ancestor."""
    for directory in _cgroup_directories(proc):
        with contextlib.suppress(OSError, ValueError, ZeroDivisionError):  # `max` is no number.
            if (directory / "cpu.max").exists():
                quota, period = (directory / "cpu.max").read_text().split()
            else:
                quota = (directory / "cpu.cfs_quota_us").read_text()
                period = (directory / "cpu.cfs_period_us").read_text()
            if int(quota) > 0:
                yield int(quota) / int(period)


def _cgroup_directories(proc: Path) -> Iterator[Path]:
    try:
        groups = (proc / "cgroup").read_text(errors="replace").splitlines()
        mounts = (proc / "mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return
    paths: dict[str, PurePosixPath] = {}  # by the type of the file system
    for line in groups:
        _, controllers, path = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):
            paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in mounts:
        place, _, source = line.partition(" - ")
        kind, options = source.split()[0], source.split()[-1].split(",")
        if kind not in paths or (kind == "cgroup" and "cpu" not in options):
            continue
        root, mount_point = place.split()[3:5]
        # A container may see the host's path of its cgroup, but only that cgroup is mounted.
        is_visible = paths[kind].is_relative_to(root)
        below = paths[kind].relative_to(root) if is_visible else PurePosixPath()
        yield from (Path(mount_point, part) for part in (below, *below.parents))
