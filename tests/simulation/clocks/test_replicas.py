"""Tests that replicas agree on corrected times, however they have learned of the correction."""

import asyncio

import pytest

from tests.simulation.api.declared import declared, numbers
from tests.simulation.clocks.harness import DAY_MS, IGNORED_S, move_clocks, store_of, with_clocks
from tests.simulation.queue_workers import check_replicas


@pytest.mark.exhaustive
@with_clocks(nodes=3)
async def test_a_replica_that_copies_a_corrected_partition_can_revoke_the_correction(cluster):
    queue = await declared(cluster, idle_expiry_ms=DAY_MS)
    await queue.publish(b"old", ttl_ms=DAY_MS // 2)
    stored_ms = store_of(queue).find(0).append_time_ms
    node = queue.avoid_leader()
    await node.crash(wipe=True)
    move_clocks(cluster, -DAY_MS)
    await asyncio.sleep(IGNORED_S + 2)
    for value in numbers(120):  # Two checkpoints make the new replica copy the rows.
        await queue.publish(value, delay_ms=DAY_MS)
    node.start()

    def times_ms():
        stores = [local.store for local in cluster.replicas(queue.group_id)]
        return [row.append_time_ms for store in stores if (row := store.find(0))]

    await cluster.until(lambda: len(times_ms()) == 3, "a third replica")
    assert max(times_ms()) == min(times_ms()) < stored_ms - DAY_MS // 2
    move_clocks(cluster, DAY_MS)
    await cluster.until(lambda: times_ms() == [stored_ms] * 3, "the original times")
    await cluster.until(lambda: check_replicas(cluster, (queue.group_id,)), "equal replicas")
