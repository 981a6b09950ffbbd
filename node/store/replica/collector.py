"""Exempts long-lived replica objects from Python's garbage collection.

A partition consists of about seventy objects, which live as long as it does and form no cycles.
With 10,000 partitions, a full collection blocks the node for 0.3 s, and one runs whenever the
number of objects has grown by a quarter.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable

from node.base.background.timing import until_multiple_s

CHECK_INTERVAL_S = 0.1
_IDLE_INTERVAL_S = 1.0  # after a check that has found no new replica
_REPLICAS_PER_FREEZE = 200  # collecting this many takes 5 ms


def spare() -> None:
    """Exempts all live objects from collection, and collects less often than every 700 allocations,
    which costs a busy leader 3 % of its time."""
    gc.collect(1)  # Otherwise recent garbage would be frozen too.
    gc.freeze()
    # The middle generation stays small: with 400,000 objects, collecting it stalls a node 0.27 s.
    gc.set_threshold(20_000, 1, 150)


async def spare_replicas(opened: Callable[[], int]) -> None:
    """Calls `spare` as replicas are opened, until cancelled. `opened` returns their total."""
    spared = 0
    seen = -1
    while True:
        if opened() - spared >= _REPLICAS_PER_FREEZE:
            spared = opened()
            spare()
        is_idle = opened() == seen
        seen = opened()
        await asyncio.sleep(until_multiple_s(_IDLE_INTERVAL_S) if is_idle else CHECK_INTERVAL_S)
