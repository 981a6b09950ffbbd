"""The garbage collector does not look through what belongs to partitions."""

from __future__ import annotations

import asyncio
import gc

from cluster.tasks import TaskGroup
from node.store.replica.collector import CHECK_INTERVAL_S, spare_replicas


async def test_what_came_with_many_replicas_is_spared() -> None:
    thresholds, opened = gc.get_threshold(), 0
    gc.unfreeze()  # tests/conftest.py has frozen the collected tests.
    try:
        async with TaskGroup("test") as tasks:
            tasks.start(spare_replicas(lambda: opened), name="collector")
            await asyncio.sleep(0)
            assert gc.get_freeze_count() == 0
            replicas = [[number] for number in range(1_000)]
            opened = len(replicas)
            await asyncio.sleep(2 * CHECK_INTERVAL_S)
            assert gc.get_freeze_count() > len(replicas)
            tasks.cancel()
    finally:
        gc.unfreeze()
        gc.set_threshold(*thresholds)
