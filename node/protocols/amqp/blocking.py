"""Sends connection.blocked while a channel of the connection has been waiting to publish."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

from node.protocols.amqp.parts import ConnectionLink

# Shorter waits are ordinary flow control, about which clients need not hear.
BLOCKED_AFTER_S = 1.0

T = TypeVar("T")


async def wait_as_blocked(connection: ConnectionLink, step: Awaitable[T]) -> T:
    is_blocked = False

    def block() -> None:
        nonlocal is_blocked
        is_blocked = True
        connection.count_blocked(1)

    timer = asyncio.get_running_loop().call_later(BLOCKED_AFTER_S, block)
    try:
        return await step
    finally:
        timer.cancel()
        if is_blocked:
            connection.count_blocked(-1)
