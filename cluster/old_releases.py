"""Recognizes the nodes and clusters of releases from which there is no rolling upgrade."""

from __future__ import annotations

import re

from cluster import features
from cluster.controller import commands as c
from cluster.controller.model import UnknownMachineVersion

# Every release words its refusal of a registration like this, and no field has the version.
_ACTIVE_VERSION = re.compile(r"the cluster is at machine version (\d+)")


class PeerTooOld(UnknownMachineVersion):
    """A running peer is below SERVED_VERSION_MIN, so this node must stop."""

    def __init__(self, finding: str) -> None:
        super().__init__(
            f"{finding}, and a rolling upgrade to this release needs quorumq"
            f" {features.SERVED_RELEASE_MIN} (machine version {features.SERVED_VERSION_MIN}) or"
            f" later. Either upgrade all nodes to {features.SERVED_RELEASE_MIN} first, or stop"
            " all nodes and then start each with this release"
        )


def refuse_old_node(node: c.Announcement) -> None:
    """Raises PeerTooOld if a node that has answered a greeting is too old."""
    if node.machine_version_max < features.SERVED_VERSION_MIN:
        raise PeerTooOld(
            f"node {node.parent_id or node.node_id} at {node.peer_endpoint} runs quorumq"
            f" {node.software_version} (machine version {node.machine_version_max})"
        )


def refuse_old_cluster(reply: c.CatalogReply, endpoint: str) -> None:
    """Raises PeerTooOld if the reply to a registration shows that the cluster is too old."""
    found = _ACTIVE_VERSION.match(reply.message) if isinstance(reply, c.CatalogRefused) else None
    if found and int(found[1]) < features.SERVED_VERSION_MIN:
        raise PeerTooOld(f"the cluster at {endpoint} has machine version {found[1]}")
