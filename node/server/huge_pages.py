"""Moves the memory that a node filled while starting into huge pages.

One request runs through hundreds of functions, whose code and types are spread over thousands of
pages. Between two requests their entries drop out of the processor's TLB, and a miss is especially
slow in a virtual machine.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Iterator
from pathlib import Path

from node.base.background.timing import poll_until
from node.base.system_calls import collapse_to_huge_pages

logger = logging.getLogger(__name__)

HUGE_PAGE_BYTES = 2 << 20
_SETTING = Path("/sys/kernel/mm/transparent_hugepage/enabled")
_BUSY_CPU_S = 1.0  # Moving takes about a tenth of this, which a short-lived node is spared.
_POLL_S = 0.5
# The kernel fills the gaps of a huge page, so a sparse mapping such as a stack would waste memory.
_RESIDENT_SHARE_MIN = 0.9
# Captures the start, end and resident size of a private, writable mapping without a file in smaps.
_ANONYMOUS_MAPPING = re.compile(
    r"^(\w+)-(\w+) rw-p \w+ \S+ 0 +(?:\[heap\])?\n(?:.*\n)*?Rss: +(\d+) kB", re.MULTILINE
)


def dense_ranges(smaps: str) -> Iterator[tuple[int, int]]:
    """Yields the address and size of the whole huge pages in each well-filled anonymous mapping."""
    for start, end, resident_kb in _ANONYMOUS_MAPPING.findall(smaps):
        low = int(start, 16)
        high = int(end, 16)
        if int(resident_kb) * 1024 >= _RESIDENT_SHARE_MIN * (high - low):
            low += -low % HUGE_PAGE_BYTES  # Rounds up.
            high -= high % HUGE_PAGE_BYTES
            if low < high:
                yield low, high - low


async def collapse_when_busy() -> None:
    """Calls `collapse` once, after the process has done some work."""
    due_s = time.process_time() + _BUSY_CPU_S
    await poll_until(lambda: time.process_time() >= due_s, _POLL_S)
    try:
        await asyncio.to_thread(collapse)
    except OSError as error:
        logger.debug("no huge pages: %s", error)


def collapse() -> None:
    """Does what the kernel allows, which may be nothing. Raises OSError."""
    if "[never]" in _SETTING.read_text():  # The system call would ignore the operator's choice.
        return
    for address, size in dense_ranges(Path("/proc/self/smaps").read_text(errors="replace")):
        collapse_to_huge_pages(address, size)
