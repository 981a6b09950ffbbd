"""Ties the life of a process to that of the process which started it."""

from __future__ import annotations

import os
import sys

from node.base.startup import EXIT_FAILED
from node.base.system_calls import kill_at_parent_exit

# A supervisor, or node/local_cluster.py, sets this to its own process id.
PARENT_VARIABLE = "QUORUMQ_LAUNCHER_PID"
CHANNEL_VARIABLE = "QUORUMQ_SUPERVISOR_DESCRIPTOR"
WORKER_MODULE = "node.workers"


def die_with_parent() -> None:
    """Has this process killed when its parent ends, if that has set PARENT_VARIABLE. On Linux, the
    parent is the thread that started it. Exits if the parent has already died."""
    parent = os.environ.get(PARENT_VARIABLE)
    if parent is None:
        return
    kill_at_parent_exit(int(parent))
    if os.getppid() != int(parent):
        sys.exit(EXIT_FAILED)
