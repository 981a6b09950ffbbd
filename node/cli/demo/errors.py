"""Defines how the demo fails."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


class DemoFailed(Exception):
    """Reports why the demo cannot continue."""


async def within(seconds: float, wait: Awaitable[object], otherwise: str) -> None:
    """Raises DemoFailed with the text `otherwise` if the wait takes too long."""
    try:
        async with asyncio.timeout(seconds):
            await wait
    except TimeoutError:
        raise DemoFailed(f"{otherwise} within {seconds:.0f} s") from None
