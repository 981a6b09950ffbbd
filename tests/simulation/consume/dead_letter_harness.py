"""Waits for dead letters, and reads them."""

from __future__ import annotations

from quorumq.v1 import records_pb2
from tests.simulation.cluster import SimCluster
from tests.simulation.reading_harness import group_of


async def dead_letters(cluster: SimCluster, topic: str = "dead") -> list[records_pb2.Record]:
    """All that are stored, in order of partitions."""
    found = []
    catalog = cluster.brokers()[0].router.catalog
    for group_id in catalog.topic_by_name(f"default/{topic}").group_ids:  # type: ignore[union-attr]
        await cluster.until(lambda g=group_id: cluster.leader(g), "a leader")  # type: ignore[misc]
        local = cluster.leader(group_id)
        assert local is not None
        await local.group.read_index()
        for stored in local.store.read(0, bytes_max=1 << 30):
            found += records_pb2.RecordBatch.FromString(stored.batch).records.records
    return found


async def work_is_done(cluster: SimCluster, floor: int) -> None:
    """All below it are settled, in the only queue."""

    def is_done() -> bool:
        local = cluster.leader(group_of(cluster))
        queues = list(local.store.machine.queues) if local is not None else []
        return bool(queues) and queues[0].settled.floor == floor

    await cluster.until(is_done, f"{floor} settled records")
