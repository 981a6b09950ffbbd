"""Returns the memory of past work to the operating system once a node is idle.

Caches stay full after a burst, and the C library keeps what has been freed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from cluster.interfaces import StorageError
from node.base.background.timing import every
from node.base.system_calls import fix_heap_thresholds, raise_heap_thresholds, trim_heap

logger = logging.getLogger(__name__)

_INTERVAL_S = 10.0
_IDLE_CPU_SHARE = 0.1
_BURST_CPU_S = 10.0  # Less work than this fills no cache.
# By default, the buffers of each batch return to the system, and the next batch faults them in.
_REUSED_BLOCK_BYTES = 4 << 20
_SCARCE_BLOCK_BYTES = 512 << 10


def set_heap_scarce(is_scarce: bool) -> None:
    """Keeps the copies of large messages out of the heap, where they would stay resident."""
    fix_heap_thresholds(_SCARCE_BLOCK_BYTES if is_scarce else _REUSED_BLOCK_BYTES)


def release(empty_caches: Callable[[], None]) -> None:
    try:
        empty_caches()
    except StorageError as error:  # The next write of a replica stops the node.
        logger.warning("cannot empty the caches: %s", error)
    trim_heap()


async def release_when_idle(empty_caches: Callable[[], None]) -> None:
    """Calls `empty_caches` in the first idle interval after a burst of work."""
    raise_heap_thresholds(_REUSED_BLOCK_BYTES)
    burst_s = 0.0
    before_s = time.process_time()
    is_trim_due = False
    async for _ in every(_INTERVAL_S):
        used_s = time.process_time() - before_s
        before_s = time.process_time()
        if used_s > _IDLE_CPU_SHARE * _INTERVAL_S:
            burst_s += used_s
        elif burst_s >= _BURST_CPU_S:
            burst_s = 0.0
            is_trim_due = True
            release(empty_caches)
        elif is_trim_due:  # The memtable has been flushed meanwhile.
            is_trim_due = False
            trim_heap()
