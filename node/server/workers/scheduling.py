"""Chooses the kernel's scheduling policy for a worker's threads by how busy the worker is.

gRPC's poller and the flush thread wake for every message and flush. When all cores are busy, each
wake-up displaces the event loop of some worker, only to wait for its own GIL. Under SCHED_BATCH, a
thread waits for a free core or the end of a time slice instead, and then finds more to do. That
saves CPU time, but adds these waits to each request, so only a busy worker uses it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from node.base.system_calls import has_default_scheduling, set_batch_scheduling

_INTERVAL_S = 0.5
_BUSY_FROM_CORES = 0.6
_BUSY_UNTIL_CORES = 0.4


async def follow_load() -> None:
    """Runs until it is cancelled, unless the operator has chosen a policy."""
    with contextlib.suppress(OSError):  # Some sandboxes refuse these calls.
        if not has_default_scheduling():
            return
        policy = Policy()
        while True:
            began = time.monotonic()
            cpu_s = time.process_time()
            await asyncio.sleep(_INTERVAL_S)
            policy.adapt((time.process_time() - cpu_s) / (time.monotonic() - began))


class Policy:
    """Switches all threads of this process. A new thread has the policy of its creator."""

    def __init__(self) -> None:
        self._is_busy = False

    def adapt(self, cores: float) -> None:
        """Takes the recent CPU usage of the process. Raises OSError."""
        is_busy = cores >= (_BUSY_UNTIL_CORES if self._is_busy else _BUSY_FROM_CORES)
        if is_busy == self._is_busy:
            return
        self._is_busy = is_busy
        set_batch_scheduling(is_busy)
