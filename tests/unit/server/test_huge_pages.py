"""Checks which memory a node moves into huge pages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from node.server import huge_pages

MIB = 1 << 20


def mapping(start_mib: int, end_mib: int, resident_mib: int, kind: str) -> str:
    return (
        f"{start_mib * MIB:x}-{end_mib * MIB:x} {kind}\n"
        f"Size: {(end_mib - start_mib) * 1024} kB\nKernelPageSize: 4 kB\n"
        f"Rss: {resident_mib * 1024} kB\nPss: 0 kB\nVmFlags: rd wr\n"
    )


def test_only_whole_huge_pages_of_filled_anonymous_memory_are_chosen() -> None:
    anonymous = "rw-p 00000000 00:00 0 "
    smaps = (
        mapping(1, 21, 19, anonymous + "    [heap]")
        + mapping(30, 38, 1, anonymous)
        + mapping(40, 48, 8, "rw-p 00000000 fe:00 77    /lib/libpython.so")
        + mapping(50, 58, 8, anonymous + "    [stack]")
        + mapping(61, 63, 2, anonymous)
        + mapping(70, 78, 8, anonymous)
    )
    assert list(huge_pages.dense_ranges(smaps)) == [(2 * MIB, 18 * MIB), (70 * MIB, 8 * MIB)]


@pytest.mark.parametrize(
    ("setting", "reads"), [("always [madvise] never", 1), ("always madvise [never]", 0), (None, 0)]
)
def test_the_setting_of_the_kernel_is_respected(
    setting: str | None, reads: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, seen = tmp_path / "enabled", []
    if setting is not None:
        path.write_text(setting)
    monkeypatch.setattr(huge_pages, "_SETTING", path)
    monkeypatch.setattr(huge_pages, "_BUSY_CPU_S", 0)
    monkeypatch.setattr(huge_pages, "dense_ranges", lambda smaps: seen.append(smaps) or ())
    asyncio.run(huge_pages.collapse_when_busy())
    assert len(seen) == reads
