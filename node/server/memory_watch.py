"""Keeps a process within its part of `memory_limit`.

The budgets bound only what they count, and rarely fill together. The alarm covers the rest: each
budget follows `NodeCounters.memory_alarm_now`, and admits less while it is set. If the process
still grows, for example with the state of its queues, its publishers are blocked.

A message is copied several times while it is stored, which a periodic measurement would notice too
late. The arrival of each large one is therefore checked at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from node.base.background.timing import wait_at_most
from node.base.counters import NodeCounters
from node.protocols.connection.budget import NodeInput

logger = logging.getLogger(__name__)

ALARM_SHARE = 0.8
RECOVERY_SHARE = 0.7
BLOCKING_SHARE = 0.95
UNBLOCKING_SHARE = 0.9
# Even a worker without a backlog can reach a smaller limit, so its publishers would wait for good.
BLOCKING_LIMIT_BYTES_MIN = 224 << 20
_COPIES = 6  # of a message, between its socket and the disk
_INTERVAL_S = 1.0
_GROWING_INTERVAL_S = 0.1
_RELEASE_INTERVAL_S = 5.0
_STORING_INTERVAL_S = 0.05
_STORING_CHECKS_MAX = 20  # A message may stay in memory, for example in a transaction.


class Publishing(Protocol):
    """Describes the services of a node to the watch."""

    @property
    def unadmitted_bytes(self) -> int: ...

    def block_publishers(self, is_blocked: bool) -> None: ...


class MemoryWatch:
    """Measures the process, and sets the alarm, the block and the pause of large bodies."""

    def __init__(
        self,
        counters: NodeCounters,
        limit: int,
        node_input: NodeInput,
        publishing: Publishing,
        *,
        measure: Callable[[], int],
        release: Callable[[], None],
        set_heap_scarce: Callable[[bool], None],
    ) -> None:
        """`release` returns unused memory to the operating system."""
        self._counters = counters
        self._limit = limit
        self._input = node_input
        self._publishing = publishing
        self._measure = measure
        self._release = release
        self._set_heap_scarce = set_heap_scarce
        self._is_heap_scarce = False
        self._release_at = 0.0
        self._bodies_paused = asyncio.Event()
        self._resume_at_bytes = 0  # Paused bodies continue when the process has shrunk to this.
        counters.memory_limit_bytes_now = limit
        node_input.on_body = self._body_arrived

    async def run(self) -> None:
        """Runs until it is cancelled."""
        counters = self._counters
        while True:
            before = counters.memory_used_bytes_now
            self._check()
            is_growing = counters.memory_used_bytes_now > before
            interval_s = _GROWING_INTERVAL_S if is_growing else _INTERVAL_S
            await wait_at_most(interval_s, self._bodies_paused.wait())
            if self._bodies_paused.is_set():
                await self._await_stored()
                self._bodies_paused.clear()
                self._input.resume_bodies()
            elif self._is_heap_scarce and not is_growing:
                self._is_heap_scarce = False
                self._set_heap_scarce(False)

    def _check(self) -> None:
        counters = self._counters
        now = asyncio.get_running_loop().time()
        threshold = self._limit * (RECOVERY_SHARE if counters.memory_alarm_now else ALARM_SHARE)
        used = self._measure()
        would_block = not counters.is_memory_full and self._is_full(used)
        if would_block or (used >= threshold and now >= self._release_at):
            self._release_at = now + _RELEASE_INTERVAL_S
            self._release()
            used = self._measure()
        counters.memory_used_bytes_now = used
        _set_alarm(counters, is_near=used >= threshold)
        if (is_full := self._is_full(used)) != counters.is_memory_full:
            counters.is_memory_full = is_full
            self._publishing.block_publishers(is_full)
            state = "blocked" if is_full else "no longer blocked"
            logger.warning("publishers are %s: this worker uses %d MiB", state, used >> 20)

    def _is_full(self, used: int) -> bool:
        """Returns whether publishers must be blocked. The messages that they have already sent do
        not justify that, because only storing frees their memory."""
        share = UNBLOCKING_SHARE if self._counters.is_memory_full else BLOCKING_SHARE
        if used < share * self._limit or self._limit < BLOCKING_LIMIT_BYTES_MIN:
            return False
        waiting = self._input.held_bytes + self._publishing.unadmitted_bytes
        return used - waiting >= UNBLOCKING_SHARE * self._limit

    def _body_arrived(self, size: int) -> None:
        """Pauses all large bodies, unless there is room to store this one beside another."""
        if not size or self._bodies_paused.is_set() or self._counters.is_memory_full:
            return
        roomy_bytes = int(BLOCKING_SHARE * self._limit) - 2 * _COPIES * size
        if self._measure() <= roomy_bytes:
            return
        self._is_heap_scarce = True
        self._set_heap_scarce(True)
        self._release()
        # The measurement includes the body, so the process shrinks once that is stored.
        self._resume_at_bytes = max(roomy_bytes, self._measure() - size // 2)
        self._bodies_paused.set()
        self._input.pause_bodies()

    async def _await_stored(self) -> None:
        for _ in range(_STORING_CHECKS_MAX):
            await asyncio.sleep(_STORING_INTERVAL_S)
            if self._measure() > self._resume_at_bytes:
                self._release()
            if self._measure() <= self._resume_at_bytes:
                break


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
