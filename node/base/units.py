"""Formats durations, sizes and counts for people."""

from __future__ import annotations

_DURATION_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1))
_SIZE_UNITS = (
    *(("TiB", 1 << 40), ("TB", 10**12), ("GiB", 1 << 30), ("GB", 10**9)),
    *(("MiB", 1 << 20), ("MB", 10**6), ("KiB", 1 << 10)),
)


def shown_duration(ms: int, *, is_exact: bool = False) -> str:
    """Returns text such as `7d`. An exact duration can be passed to an option again."""
    if not ms:
        return "0"
    for unit, factor in _DURATION_UNITS:
        if is_exact and ms % factor == 0:
            return f"{ms // factor}{unit}"
        if not is_exact and abs(ms) >= factor:
            return f"{ms / factor:.1f}".removesuffix(".0") + unit
    raise AssertionError("every duration is a number of milliseconds")


def shown_bytes(count: int) -> str:
    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def shown_size(count: int) -> str:
    """Keeps the unit in which a limit was probably given. Other sizes are rounded."""
    for unit, factor in _SIZE_UNITS:
        if count % factor == 0 and 0 < count // factor < 1024:
            return f"{count // factor} {unit}"
    return shown_bytes(count)


def counted(count: int, noun: str) -> str:
    """Returns text such as `1 record` or `2,000 records`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
