"""Reads the demo's input: every line of the Python standard library, keyed by module, and a few
records that no worker can process."""

from __future__ import annotations

import hashlib
import os
import sysconfig
from dataclasses import dataclass
from pathlib import Path

from node.cli.demo.errors import DemoFailed

RECORDS_MIN = 300_000
POISON_KEY = b"poison"
POISON = [b"poison %d\n" % number for number in range(10)]
_NOT_STANDARD = ("site-packages", "dist-packages", "__pycache__")


@dataclass(frozen=True, slots=True)
class Source:
    """Holds the lines of each module, with their line endings."""

    root: Path
    modules: dict[bytes, list[bytes]]
    records: int
    bytes: int


def content_hash(modules: dict[bytes, list[bytes]]) -> str:
    """SHA-256 over all modules in order of their names: name, number of lines, content."""
    whole = hashlib.sha256()
    for name in sorted(modules):
        lines = modules[name]
        whole.update(b"%s\n%d\n" % (name, len(lines)))
        whole.update(b"".join(lines))
    return whole.hexdigest()


def read_standard_library() -> Source:
    """Raises DemoFailed."""
    root = Path(sysconfig.get_paths()["stdlib"])
    modules: dict[bytes, list[bytes]] = {}
    records = 0
    size = 0
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(name for name in folders if name not in _NOT_STANDARD)
        for name in sorted(files):
            if not name.endswith(".py"):
                continue
            path = Path(folder) / name
            with path.open("rb") as file:
                lines = file.readlines()
            if lines:
                modules[_module_name(path.relative_to(root))] = lines
                records += len(lines)
                size += sum(map(len, lines))
    if records < RECORDS_MIN:
        raise DemoFailed(
            f"{root} has {records} lines of Python, and {RECORDS_MIN} are needed: this Python came"
            " without the sources of its standard library"
        )
    modules[POISON_KEY] = POISON
    return Source(root, modules, records + len(POISON), size + sum(map(len, POISON)))


def _module_name(path: Path) -> bytes:
    parts = path.with_suffix("").parts
    return ".".join(parts).encode()
