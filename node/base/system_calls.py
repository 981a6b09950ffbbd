"""Wraps the system calls that a build of Python, a C library, a kernel or a sandbox may lack.

Each function works without its call, or reports that it had no result.
"""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path

_LIBC = ctypes.CDLL(None)
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")  # the mask and the birth time of `struct statx`


def _call_libc(name: str, *arguments: object) -> bool:
    """Returns whether the function exists and has returned 0."""
    function = getattr(_LIBC, name, None)
    return function is not None and bool(function(*arguments) == 0)


def birth_time_ns(path: Path) -> int:
    """Returns when a file was created, or 0 if that is unknown."""
    result = ctypes.create_string_buffer(_STATX.size)
    if not _call_libc("statx", _AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result):
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0
