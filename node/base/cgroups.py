"""Reads the limits of this process from cgroups of version 1 or 2."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

_UNLIMITED_BYTES = 1 << 60  # Version 1 shows a larger number where there is no limit.
# Above `memory.high`, the kernel stalls the process instead of killing it.
_MEMORY_FILES = ("memory.max", "memory.high", "memory.limit_in_bytes")


def cgroup_memory_limit(proc: Path = Path("/proc/self")) -> int:
    """Returns the lowest limit of the process's cgroup and its ancestors, or 0 if there is none."""
    limits = []
    for directory in cgroup_directories(proc, "memory"):
        for name in _MEMORY_FILES:
            with contextlib.suppress(OSError, ValueError):  # `max` is no number.
                limits.append(int((directory / name).read_text()))
        # Version 1 also reports the limit of ancestors that a container cannot see.
        with contextlib.suppress(OSError, ValueError, IndexError):
            words = (directory / "memory.stat").read_text().split()
            limits.append(int(words[words.index("hierarchical_memory_limit") + 1]))
    return min((limit for limit in limits if 0 < limit < _UNLIMITED_BYTES), default=0)


def cgroup_directories(proc: Path, controller: str) -> Iterator[Path]:
    """Yields the directories of the process's cgroup and of each visible ancestor."""
    try:
        groups = (proc / "cgroup").read_text(errors="replace").splitlines()
        mounts = (proc / "mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return
    paths: dict[str, PurePosixPath] = {}  # by the type of the file system
    for line in groups:
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in mounts:
        # The format is `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS`.
        mount, _, source = line.partition(" - ")
        fs_type = source.split()[0]
        options = source.split()[-1].split(",")
        if fs_type not in paths or (fs_type == "cgroup" and controller not in options):
            continue
        root, mount_point = mount.split()[3:5]
        # A container may see the host's path of its cgroup, but only that cgroup is mounted.
        is_visible = paths[fs_type].is_relative_to(root)
        relative = paths[fs_type].relative_to(root) if is_visible else PurePosixPath()
        yield from (Path(mount_point, part) for part in (relative, *relative.parents))
