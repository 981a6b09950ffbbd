"""Measures the time that counts toward the timeouts of consumers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator


async def passing_ms(tick_s: float) -> AsyncIterator[int]:
    """Yields, every `tick_s`, how long the event loop has run since the last tick. The value is
    capped, so that a pause of this process does not count as the consumers' silence."""
    loop = asyncio.get_running_loop()
    ticked_at = loop.time()
    while True:
        await asyncio.sleep(tick_s)
        elapsed_s, ticked_at = loop.time() - ticked_at, loop.time()
        yield int(min(elapsed_s, 2 * tick_s) * 1000)
