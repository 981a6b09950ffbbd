"""Runs programs that need their own network or mounts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def python_in_namespace(
    *arguments: str, as_process_1: bool = False
) -> subprocess.CompletedProcess[str]:
    """Runs Python with private mounts and a network that has only loopback."""
    own_processes = ["--pid", "--kill-child"] if as_process_1 else []
    unshare = [
        "unshare",
        "-rnm",
        *own_processes,
        "sh",
        "-c",
        'ip link set lo up && exec "$@"',
        "sh",
    ]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("user namespaces are not available")
    command = [*unshare, sys.executable, *arguments]
    return subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False
    )
