"""Stores records with attributes, and reads their values from deliveries."""

from __future__ import annotations

from typing import Any

from node.base.records.ingest import FEATURE_LEVELS
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import batch_of, record, store


async def store_each(cluster: SimCluster, *records: dict[str, Any]) -> None:
    """Records of one batch; the value is the record's number unless it is given."""
    await store(
        cluster, batch_of([record(**{"value": b"%d" % n, **r}) for n, r in enumerate(records)])
    )


async def create_newest(cluster: SimCluster, name: str = "q", **config: Any) -> None:
    """A queue of a topic that takes all features."""
    newest = admin.TopicConfig(feature_level=len(FEATURE_LEVELS))
    await ask(cluster, 1, methods.ALTER_TOPIC, admin.AlterTopicRequest(name="t", config=newest))
    await create_queue(cluster, name, **config)


def values(consumer: SimConsumer) -> list[bytes]:
    """In the order in which they came."""
    return [
        delivery.batch.records.records[offset - delivery.base_offset].value
        if not delivery.batch.offset_deltas
        else delivery.batch.records.records[
            list(delivery.batch.offset_deltas).index(offset - delivery.base_offset)
        ].value
        for delivery in consumer.received
        for leased in delivery.ranges
        for offset in range(leased.first, leased.last + 1)
    ]
