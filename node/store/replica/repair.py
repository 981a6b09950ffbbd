"""Makes a replica's data readable again after a read has failed."""

from __future__ import annotations

from contextlib import suppress

from cluster.api import Cluster
from cluster.interfaces import LostDurableData, StorageError
from node.store.replica.instance import InstanceStore
from node.store.replica.local import LocalReplica
from node.store.storage.iteration import is_table_damage
from node.store.tiering.errors import DamagedDescriptor, NotCached


async def repair_replica(cluster: Cluster, local: LocalReplica, error: StorageError) -> bool:
    """Tries to repair corrupt data from another replica, or to fetch remote data. Returns
    whether it is readable now."""
    if isinstance(error, NotCached):
        with suppress(NotCached):
            await error.fetch()
            return True
        return False
    if is_table_damage(error) and len(local.group.configuration.members()) == 1:
        cluster.platform.failed(LostDurableData(str(error)))  # The node salvages it.
    if isinstance(local.store, InstanceStore):
        return await _repair_instance(cluster, local, local.store, error)
    if isinstance(error, DamagedDescriptor):
        return await cluster.repair_pages(local.raft, error.begin, error.end)
    return await cluster.repair(local.raft, error)


async def _repair_instance(
    cluster: Cluster, local: LocalReplica, store: InstanceStore, error: StorageError
) -> bool:
    for part in store.damaged_parts(error):
        if isinstance(part, StorageError):
            is_repaired = await cluster.repair(local.raft, part)
        else:
            is_repaired = await cluster.repair_pages(local.raft, *part)
        if is_repaired:
            return True
    return False
