"""Inspects the shared groups of a simulated cluster without loading anything."""

from dataclasses import replace

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.store.replica.shared_store import SharedStore
from node.store.storage import keys


def shared_replicas(cluster):
    replicas = (local for broker in cluster.brokers() for local in broker.replicas.all())
    return [local for local in replicas if isinstance(local.store, SharedStore)]


async def until_parked(cluster):
    def is_parked():
        return not any(one.store.cache.held or one.store.awake for one in shared_replicas(cluster))

    # A queue that can expire may stay loaded for a minute, until its idleness is marked.
    await cluster.until(is_parked, "parked instances", within_s=120)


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


async def lead_on(cluster, group_id, node_id):
    """Makes a node the leader of a Raft group."""
    replicas = cluster.nodes[node_id].broker.replicas
    await cluster.until(lambda: replicas.get(group_id), "its replica")
    wanted = replicas.get(group_id)
    if not wanted.group.is_leader:
        cluster.leader(group_id).group.transfer_leadership(wanted.group.replica_id)
    await cluster.until(lambda: wanted.store.leader_term, "another leader")


def stop_catalog(cluster, node_id):
    """Drops the controller's Raft messages to a node. Returns the function that ends this."""
    receiver = cluster.nodes[node_id].broker.cluster
    receive = receiver.receive

    def receive_others(peer, envelope):
        others = [one for one in envelope.messages if one[0] != CONTROLLER_GROUP_ID]
        receive(peer, replace(envelope, messages=others))

    receiver.receive = receive_others
    return lambda: delattr(receiver, "receive")


async def checkpoint(cluster, *, keeps_log=False):
    """Without `keeps_log`, the log has none of the earlier commands afterwards."""
    (broker,) = cluster.brokers()
    for group in broker.cluster.groups():
        await stored_pages(broker, group)
        if not keeps_log:
            batch = broker.engine.new_batch()
            group.log.compact(batch, group.checkpoint_index)
            group.log.delete_history(batch, group.snapshots.meta().live_index)
            broker.engine.write(batch)


async def salvage(cluster, *, lost=(), flipped=()):
    node = cluster.nodes[1]
    await node.stop()
    batch = node.engine.new_batch()
    for key in lost:
        batch.delete(key)
    node.engine.write(batch)
    for key in flipped:
        node.engine.flip_bit(key, 0)
    findings = await node.salvage()
    node.start()

    def is_serving():
        groups = node.broker.cluster.groups()
        expected = len(list(node.broker.catalog.groups()))
        return len(groups) == expected > 0 and all(group.is_leader for group in groups)

    await cluster.until(is_serving, "leaders")
    return findings


def keys_in(node, group_id, kind=b""):
    prefix = group_id.to_bytes(8) + kind
    return [key for key, _ in node.engine.scan(prefix, keys.prefix_end(prefix))]
