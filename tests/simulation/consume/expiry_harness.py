"""Observes when an idle subscription is deleted."""

from __future__ import annotations

import asyncio

from tests.simulation.cluster import SimCluster


def is_there(cluster: SimCluster, name: str) -> bool:
    catalog = cluster.brokers()[0].router.catalog
    topic = catalog.topic_by_name("default/t")
    assert topic is not None
    return catalog.subscription_by_name(topic.number, name) is not None


async def gone_after_s(cluster: SimCluster, name: str) -> float:
    loop = asyncio.get_running_loop()
    begun_at = loop.time()
    await cluster.until(lambda: not is_there(cluster, name), f"{name} to be deleted")
    return loop.time() - begun_at
