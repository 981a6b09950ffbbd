"""Tests a request for a machine version that races with the controller's own activation."""

from cluster import features
from node.store.metadata.cluster_version import raise_cluster_version
from tests.simulation.api.adapters import with_api


@with_api(nodes=1)
async def test_a_request_for_a_version_succeeds_if_a_higher_one_came_first(cluster):
    (broker,) = cluster.brokers()
    await cluster.until(
        lambda: broker.catalog.counters.machine_version == features.MACHINE_VERSION, "version"
    )
    await raise_cluster_version(broker.cluster, broker.catalog, features.MACHINE_VERSION - 1)
    assert broker.catalog.counters.machine_version == features.MACHINE_VERSION
