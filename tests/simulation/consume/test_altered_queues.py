"""Tests that altered settings take effect in a queue where nothing else happens."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import store_values, with_topic


@pytest.mark.longer
@pytest.mark.parametrize(
    ("setting", "before", "after"),
    [("leased_records_max", 1, 10), ("single_active_consumer", True, False)],
)
@with_topic
async def test_lifting_a_restriction_serves_idle_consumers(cluster, *, setting, before, after):
    await create_queue(cluster, "q", **{setting: before})
    await store_values(cluster, 3)
    async with SimConsumer(cluster, 1, window_records=1) as busy:
        await busy.until(1)
        async with SimConsumer(cluster, 2, window_records=1) as idle:
            await asyncio.sleep(1.0)
            assert not idle.received
            alter = admin.AlterSubscriptionRequest(topic="t", name="q")
            setattr(alter.config, setting, after)
            alter.update_mask.paths.append(setting)
            await ask(cluster, 1, methods.ALTER_SUBSCRIPTION, alter)
            await cluster.until(lambda: idle.received, "record", within_s=1.0)
