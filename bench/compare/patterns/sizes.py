"""Defines the two sizes at which a pattern is measured, and runs blocking clients side by side."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import perf_counter

from bench.usage import CpuMeter

UNIT = "operations/s"


@dataclass(frozen=True)
class Size:
    """Each client does one operation at a time. `label` ends the title of a workload."""

    suffix: str
    label: str
    clients: int
    body_bytes: int


SIZES = (
    Size("", "1 client, 100 B", 1, 100),
    Size("-large", "16 clients, 10 KB", 16, 10_000),
)


async def threaded_rate(
    operations: Sequence[Callable[[], object]], seconds: float, cpu: CpuMeter
) -> float:
    """Repeats each operation on a thread of its own, and returns their number per second."""
    began = perf_counter()

    def repeat(operation: Callable[[], object]) -> int:
        count = 0
        while not count or perf_counter() - began < seconds:
            operation()
            count += 1
        return count

    cpu.start()
    with ThreadPoolExecutor(len(operations)) as threads:
        running = [asyncio.wrap_future(threads.submit(repeat, one)) for one in operations]
        total = sum(await asyncio.gather(*running))
    cpu.stop(total)
    return total / (perf_counter() - began)
