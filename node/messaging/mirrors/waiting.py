"""Waits for the catalog or a partition to change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from node.base.background.timing import wait_at_most


async def until(
    listeners: list[Callable[[], None]], condition: Callable[[], object], timeout_s: float | None
) -> bool:
    """Tests the condition whenever the listeners are called. Returns False at the timeout."""
    if condition():
        return True
    changed = asyncio.Event()

    async def wait() -> None:
        while not condition():
            changed.clear()
            await changed.wait()

    listeners.append(changed.set)
    try:
        await wait_at_most(timeout_s, wait())
    finally:
        listeners.remove(changed.set)
    return bool(condition())
