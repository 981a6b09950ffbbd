"""Tests that records which leave a queue undelivered also leave its key index."""

from __future__ import annotations

import asyncio

import pytest

from node.delivery.queue.scheduling import key_order
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest, store_each
from tests.simulation.consuming_harness import SimConsumer
from tests.simulation.reading_harness import with_topic


def test_expired_records_of_a_blocked_key_hold_up_no_other_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(key_order, "KEY_GROUPS_MAX", 10)

    async def scenario(cluster: SimCluster) -> None:
        await create_newest(cluster, ordered_by_key=True)
        async with SimConsumer(cluster, 1, window_records=10) as consumer:
            expiring = [{"key": b"stuck", "ttl_ms": 250 * n} for n in range(1, 13)]
            await store_each(cluster, {"key": b"stuck"}, *expiring, {"key": b"stuck"})
            await asyncio.sleep(4.0)
            await store_each(cluster, {"key": b"other"})
            await cluster.until(lambda: consumer.offsets() == [0, 14], "other key", within_s=1.0)
            await consumer.ack()
            await consumer.until(3)
            assert consumer.offsets() == [0, 14, 13]

    with_topic.run(scenario, nodes=1)
