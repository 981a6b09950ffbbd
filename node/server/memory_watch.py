"""Raises the memory alarm while a process is near its part of `memory_limit`.

The budgets bound only what they count, and rarely fill together. The alarm covers the rest: each
budget follows `NodeCounters.memory_alarm_now`, and admits less while it is set. If the process
still grows, for example with the state of its queues, its publishers are blocked.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from node.base.counters import NodeCounters

logger = logging.getLogger(__name__)

ALARM_SHARE = 0.8
RECOVERY_SHARE = 0.7
BLOCKING_SHARE = 0.95
UNBLOCKING_SHARE = 0.9
# Even a worker without a backlog can reach a smaller limit, so its publishers would wait for good.
BLOCKING_LIMIT_BYTES_MIN = 192 << 20
_INTERVAL_S = 1.0
_GROWING_INTERVAL_S = 0.1
_RELEASE_INTERVAL_S = 5.0


async def watch_memory(
    counters: NodeCounters,
    limit: int,
    *,
    measure: Callable[[], int],
    release: Callable[[], None],
    block_publishers: Callable[[bool], None],
) -> None:
    """Runs until it is cancelled. `release` returns unused memory to the operating system."""
    loop = asyncio.get_running_loop()
    counters.memory_limit_bytes_now = limit
    release_at = 0.0
    is_blocking = False
    while True:
        threshold = limit * (RECOVERY_SHARE if counters.memory_alarm_now else ALARM_SHARE)
        used = measure()
        if used >= threshold and loop.time() >= release_at:
            release_at = loop.time() + _RELEASE_INTERVAL_S
            release()
            used = measure()
        is_growing = used > counters.memory_used_bytes_now
        counters.memory_used_bytes_now = used
        _set_alarm(counters, is_near=used >= threshold)
        is_full = used >= limit * (UNBLOCKING_SHARE if is_blocking else BLOCKING_SHARE)
        if is_full != is_blocking and limit >= BLOCKING_LIMIT_BYTES_MIN:
            is_blocking = is_full
            block_publishers(is_blocking)
            state = "blocked" if is_blocking else "no longer blocked"
            logger.warning("publishers are %s: this worker uses %d MiB", state, used >> 20)
        await asyncio.sleep(_GROWING_INTERVAL_S if is_growing else _INTERVAL_S)


def _set_alarm(counters: NodeCounters, *, is_near: bool) -> None:
    if is_near and not counters.memory_alarm_now:
        logger.warning(
            "memory alarm: this worker uses %d of %d MiB, slows publishers and does not read ahead",
            counters.memory_used_bytes_now >> 20,
            counters.memory_limit_bytes_now >> 20,
        )
    elif counters.memory_alarm_now and not is_near:
        logger.info("the memory alarm has ended")
    counters.memory_alarm_now = int(is_near)
