"""Leases that end by time are extended while the program is at it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from quorumq.consumed import HELD, HeldRecords
from quorumq.settling import Settler


async def keep_leases(
    settler: Settler, *, max_processing_s: float, set_stuck: Callable[[bool], None]
) -> None:
    """For ever. Each lease is extended when half of it is over, unless the program has settled none
    of its records for `max_processing_s`; those that the program has not got yet wait as long as it
    settles others. A program that settles nothing at all is stuck: it must not get again what it
    loses, for others would not."""
    loop = asyncio.get_running_loop()
    active_at = loop.time()
    while True:
        await asyncio.sleep(settler.lease_ms / 2000)
        now = loop.time()
        held = list(settler.held)
        if not held or any([_is_active(one, now) for one in held]):
            active_at = now
        set_stuck(now - active_at >= max_processing_s > 0)
        for one in held:
            since = one.active_at if one.is_begun else active_at
            if now - since < max_processing_s:
                settler.renew(one)


def _is_active(held: HeldRecords, now: float) -> bool:
    """Whether the program has settled some of it, or got the first, since this was asked last."""
    undecided = held.states.count(HELD) + (not held.is_begun)
    if undecided == held.undecided:
        return False
    was_asked, held.undecided, held.active_at = held.undecided > 0, undecided, now
    return was_asked
