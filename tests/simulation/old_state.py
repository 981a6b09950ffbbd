"""Produces the state of a machine version that is no longer served.

`simulated(old_version=N)` lowers SERVED_VERSION_MIN, so that today's services drive the old state
machines. A scenario must use only what that version had, until it calls `upgrade`.
"""

from contextlib import contextmanager
from unittest.mock import patch

from cluster import features
from node.base.rpc.errors import not_enabled
from node.log.placement import choice

_SERVED_VERSION_MIN = features.SERVED_VERSION_MIN


@contextmanager
def serving(version):
    def sharing_refusal(catalog, *arguments, usual=choice._sharing_refusal):
        # A shared topic would begin at a later version than its cluster has.
        if catalog.counters.machine_version < features.SHARED_GROUPS:
            return not_enabled("shared placement")
        return usual(catalog, *arguments)

    with (
        patch.object(features, "SERVED_VERSION_MIN", version),
        patch.object(choice, "_sharing_refusal", sharing_refusal),
    ):
        yield


async def upgrade(cluster):
    """Stops all nodes, and starts them as this release."""
    for node in cluster.nodes.values():
        await node.stop()
    features.SERVED_VERSION_MIN = _SERVED_VERSION_MIN
    for node in cluster.nodes.values():
        node.machine_version_max = features.MACHINE_VERSION
        node.start()

    def is_upgraded():
        versions = {broker.catalog.counters.machine_version for broker in cluster.brokers()}
        return versions == {features.MACHINE_VERSION}

    await cluster.until(is_upgraded, "the upgrade")
