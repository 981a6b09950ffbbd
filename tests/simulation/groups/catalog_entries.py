"""Reads what the catalog holds about a consumer group."""

from node.store.metadata.objects.group_records import stored_group
from tests.simulation.groups.harness import controller_of


def entry_of(cluster, key="billing"):
    return stored_group(cluster.nodes[controller_of(cluster)].broker.catalog, key)
