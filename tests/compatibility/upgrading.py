"""Upgrades real clusters to the current code, one node at a time or all at once."""

from __future__ import annotations

from cluster import features
from node.base.startup import EXIT_OK
from node.local_cluster import LocalCluster
from quorumq import Client
from tests.integration.metrics import metrics
from tests.integration.watching import in_sync, until_none

SETTINGS = {"checkpoint_entries_max": 100, "tail_bytes_max": "4KiB"}  # much is in checkpoints


async def upgrade(cluster: LocalCluster, client: Client, node_id: int) -> None:
    """Restarts one node, and waits for the replicas of the topic `load`."""
    assert await cluster.stop_node(node_id) == EXIT_OK
    cluster.nodes[node_id].environment.clear()
    await cluster.restart(node_id)
    await in_sync(client, "load")


async def stop_and_upgrade(cluster: LocalCluster) -> None:
    """Returns as soon as the nodes are ready, which may be before the newest version is active."""
    assert set((await cluster.stop()).values()) <= {EXIT_OK}
    for node in cluster.nodes.values():
        node.environment.clear()
    await cluster.start()


async def upgrade_all(cluster: LocalCluster, client: Client) -> None:
    await stop_and_upgrade(cluster)
    await until_none(lambda: outdated(cluster, client))


async def outdated(cluster: LocalCluster, client: Client) -> str:
    version = (await client.admin.get_cluster()).machine_version
    if version != features.MACHINE_VERSION:
        return f"the cluster is at machine version {version}"
    replicas = [await metrics(node) for node in cluster.nodes.values()]
    count = sum(told["quorumq_outdated_replicas"] for told in replicas)
    return f"{count} replicas are at an older machine version" if count else ""
