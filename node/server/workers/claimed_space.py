"""Provides the shared memory in which the workers of a node sum their disk claims."""

from __future__ import annotations

import mmap
import os

from cluster.space import ClaimedTotals
from node.base.config import WORKERS_MAX
from node.base.system_calls import memory_file

_SIZE = WORKERS_MAX * ClaimedTotals.BYTES_PER_WORKER


def create() -> int:
    """Returns a descriptor for the workers to inherit."""
    descriptor = memory_file("claimed-space")
    os.write(descriptor, bytes(_SIZE))  # Filling a hole later could raise SIGBUS.
    return descriptor


def totals_of(descriptor: int, worker: int) -> ClaimedTotals:
    return ClaimedTotals(memoryview(mmap.mmap(descriptor, _SIZE)), worker)
