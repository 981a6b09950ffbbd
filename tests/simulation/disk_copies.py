"""Copies the disks of a simulated cluster, and runs the copy on a network of its own or beside
the original."""

import copy as copying
from contextlib import asynccontextmanager
from random import Random

from quorumq.testing.in_process import InProcessNetwork
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.service_network import ServiceNetwork


async def copy_of(cluster, kind):
    """Returns a stopped cluster with the same remote store. `kind` is "snapshot", which the nodes
    cannot tell from their own disks, "files" or "salvage"."""
    random = Random(cluster.random.random())
    copy = SimCluster(random, nodes=len(cluster.nodes), remote_store=cluster.remote)
    copy.options = cluster.options
    for node_id, node in copy.nodes.items():
        _copy_disk(cluster.nodes[node_id], node)
        node.copies += kind == "files"
    for node in copy.nodes.values():
        await (node.salvage() if kind == "salvage" else node.engine.sync())
    return copy


async def clones_of(cluster, node_ids, *, label=""):
    """Returns a stopped site with snapshots of these nodes, on the network of the originals.

    The clones have other addresses, and their `peers` have the originals of the remaining nodes.
    The site has its own clients and its own `failures`.
    """
    site = copying.copy(cluster)
    site.failures = []
    site.machines = {}
    site.clients = InProcessNetwork(lambda _endpoint: 0.001)
    site.between_nodes = ServiceNetwork(cluster.network)
    site.nodes = {node_id: cluster.node_type(site, node_id) for node_id in node_ids}
    addresses = {node_id: f"clone-{node_id}:9500" for node_id in node_ids}
    for node_id, clone in site.nodes.items():
        original = cluster.nodes[node_id]
        _copy_disk(original, clone)
        clone.runs = original.runs
        clone.parent_id = original.parent_id
        clone.machine_version_max = original.machine_version_max
        clone.endpoint = addresses[node_id]
        clone.initial_peers = (original.initial_peers or cluster.initial_peers) | addresses
        clone.cluster_label = label
    for clone in site.nodes.values():
        await clone.engine.sync()
    return site


def _copy_disk(original, node):
    node.incarnation = original.incarnation
    node.cluster_id = original.cluster_id
    node.copies = original.copies
    _write_rows(node, snapshot_of(original))


def snapshot_of(node):
    return list(node.engine.scan(b"", b"\xff" * 16))


async def restore(node, snapshot):
    """Replaces the disk of a stopped node."""
    node.engine = node.cluster.new_engine()
    _write_rows(node, snapshot)
    await node.engine.sync()


def _write_rows(node, rows):
    batch = node.engine.new_batch()
    for key, value in rows:
        batch.put(key, value)
    node.engine.write(batch)


@asynccontextmanager
async def started(copy):
    """Yields a client of the copy."""
    try:
        await copy.start()
        async with await ClusterBackend(copy).connect() as client:
            yield client
    finally:
        await copy.close()
