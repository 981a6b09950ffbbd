"""What Python's garbage collector need not look through again and again.

A partition is some seventy objects, which live as long as it does and form no cycles. With 10,000
of them a full collection takes 0.3 s, in which the node does nothing else; and one comes whenever
there are a quarter more.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable

LOOK_S = 0.1
_OPENED_AT_ONCE = 200  # replicas: 5 ms


def spare() -> None:
    """What is alive now stays alive. Nor need the collector come after every 700 new objects.
    (Measured: 3 % of a busy leader's time.)"""
    gc.collect(1)  # what is young and garbage would stay for ever, too
    gc.freeze()
    # The middle generation stays small: with 400,000 objects, collecting it stalls a node 0.27 s.
    gc.set_threshold(20_000, 1, 150)


async def spare_replicas(opened: Callable[[], int]) -> None:
    """For ever. `opened`: how many replicas were so far."""
    spared = 0
    while True:
        if opened() - spared >= _OPENED_AT_ONCE:
            spared = opened()
            spare()
        await asyncio.sleep(LOOK_S)
