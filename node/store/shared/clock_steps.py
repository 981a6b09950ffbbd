"""Has the parked instances woken after the cluster's time was set back.

Their due times came from the earlier clock, so they would be served too late by as much.
"""

from __future__ import annotations

from cluster.api import Cluster, ControllerUnavailable
from node.base.background.timing import SLOW_RETRY_S, retry
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.sweeps.model import WakeAll


async def wake_parked(cluster: Cluster, catalog: TopicCatalog) -> None:
    """Every node calls this, since any may stop. Their requests cause at most two sweeps."""

    async def request() -> None:
        await cluster.controller.refresh()
        if catalog.shared.counters.topics:
            await cluster.controller.propose(WakeAll())

    await retry(request, on=ControllerUnavailable, pause_s=SLOW_RETRY_S)
