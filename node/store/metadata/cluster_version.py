"""Activates a machine version in the catalog on behalf of a request that needs it."""

from __future__ import annotations

from cluster.api import Cluster, ControllerUnavailable
from cluster.controller import commands as c
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog import TopicCatalog

_PROPOSAL_TIMEOUT_S = 3.0


async def raise_cluster_version(cluster: Cluster, catalog: TopicCatalog, version: int) -> None:
    """Proposes the version. Raises RequestRefused FEATURE_NOT_ENABLED or NO_LEADER.

    The controller activates a version by itself as soon as all nodes support it. A request may
    arrive earlier, however, and must learn the reason if the version cannot be activated.
    """
    timeout_s = cluster.disk.allowing_for_writes(_PROPOSAL_TIMEOUT_S)
    try:
        reply = await cluster.controller.propose(
            c.SetCatalogMachineVersion(version=version), timeout_ms=int(timeout_s * 1000)
        )
    except ControllerUnavailable as error:
        raise RequestRefused("NO_LEADER", str(error)) from error
    # The controller may have activated a higher version meanwhile, and then refuses this one.
    if isinstance(reply, c.CatalogRefused) and catalog.counters.machine_version < version:
        if reply.reason == c.CatalogReason.NOT_FOUNDED:
            raise RequestRefused("NO_LEADER", reply.message)
        raise RequestRefused(
            "FEATURE_NOT_ENABLED",
            f"some nodes still run an older version of quorumq: {reply.message}. Upgrade all"
            " nodes, then try again",
            feature=f"machine_version_{version}",
        )
