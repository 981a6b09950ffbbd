"""Copies the disks of a simulated cluster, and runs the copy on a network of its own."""

from contextlib import asynccontextmanager
from random import Random

from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster


async def copy_of(cluster, kind):
    """Returns a stopped cluster with the same remote store. `kind` is "snapshot", which the nodes
    cannot tell from their own disks, "files" or "salvage"."""
    random = Random(cluster.random.random())
    copy = SimCluster(random, nodes=len(cluster.nodes), remote_store=cluster.remote)
    copy.options = cluster.options
    for node_id, node in copy.nodes.items():
        original = cluster.nodes[node_id]
        node.incarnation = original.incarnation
        node.cluster_id = original.cluster_id
        node.copies = original.copies + (kind == "files")
        batch = node.engine.new_batch()
        for key, value in original.engine.scan(b"", b"\xff" * 16):
            batch.put(key, value)
        node.engine.write(batch)
    for node in copy.nodes.values():
        await (node.salvage() if kind == "salvage" else node.engine.sync())
    return copy


@asynccontextmanager
async def started(copy):
    """Yields a client of the copy."""
    try:
        await copy.start()
        async with await ClusterBackend(copy).connect() as client:
            yield client
    finally:
        await copy.close()
