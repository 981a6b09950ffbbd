"""Inspects the shared groups of a simulated cluster without loading anything."""

from node.store.replica.shared_store import SharedStore
from node.store.storage import keys


def shared_replicas(cluster):
    replicas = (local for broker in cluster.brokers() for local in broker.replicas.all())
    return [local for local in replicas if isinstance(local.store, SharedStore)]


async def until_parked(cluster):
    def is_parked():
        return not any(one.store.held or one.store.awake for one in shared_replicas(cluster))

    await cluster.until(is_parked, "parked instances")


async def stored_pages(broker, local):
    """Returns the names of a replica's pages after a checkpoint."""
    await broker.cluster.checkpoint(local, lambda: None)
    prefix = keys.group_key(local.group_id, keys.CHECKPOINT_PAGE)
    return [
        key[len(prefix) + 4 :] for key, _ in broker.engine.scan(prefix, keys.prefix_end(prefix))
    ]


async def restart_all(cluster):
    for node in cluster.nodes.values():
        await node.crash()
    for node in cluster.nodes.values():
        node.start()
    await cluster.until(
        lambda: all(
            one.services and one.broker.router.is_catalog_current for one in cluster.nodes.values()
        ),
        "restarted nodes",
    )
