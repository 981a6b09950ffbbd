"""Keeps the advertised addresses of each node's protocol listeners in the catalog.

Each node has a catalog object for them. They are not fields of its member row, because a node may
register in a cluster whose older replicas would drop unknown fields.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import NoReturn

from cluster.api import Cluster
from cluster.controller.model import Member
from node.base.background.timing import poll_until
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import ALL_NODES, NODE_KIND, REMOTE_STORE_NOTE, StoredObject
from node.store.metadata.topics.tables import TopicTables
from node.v1.objects_pb2 import NodeDefinition

logger = logging.getLogger(__name__)

CHECK_EVERY_S = 1.0
# For this long after its start, a node waits for its entry and checks more often.
_STARTING_S = 3.0
_STARTING_CHECK_S = 0.05


def endpoints_of(catalog: TopicTables, node_id: int) -> dict[str, str]:
    """Returns a node's `host:port` by protocol."""
    return dict(_stored(catalog, node_id).protocol_endpoints)


def endpoints_for_clients(cluster: Cluster, catalog: TopicTables, member: Member) -> dict[str, str]:
    """Works like `endpoints_of`, but omits those that a labelled copy has from its original."""
    stored = _stored(catalog, member.node_id)
    # A node stores its listeners a moment after it has registered.
    has_other_label = cluster.label not in ("", stored.cluster_label)
    if has_other_label or cluster.may_be_original(member):
        return {}
    return dict(stored.protocol_endpoints)


def _stored(catalog: TopicTables, node_id: int) -> NodeDefinition:
    row = catalog.object_by_name(NODE_KIND, _object_name(node_id))
    return NodeDefinition.FromString(b"" if row is None else row.value)


async def advertise(
    objects: CatalogObjects, node_id: int, endpoints: Mapping[str, str], label: str
) -> NoReturn:
    """Keeps this node's entry equal to `endpoints`, and deletes the entries of removed nodes."""
    catalog = objects.catalog
    starting = Deadline(_STARTING_S)
    while True:
        if catalog.member(node_id):
            try:
                wanted = NodeDefinition(protocol_endpoints=endpoints, cluster_label=label)
                if endpoints and _stored(catalog, node_id) != wanted:
                    update = partial(_update_command, catalog, node_id, wanted)
                    await objects.write(update, Deadline(HOLD_S))
                without_listeners = 0 if endpoints else node_id
                find = partial(_find_obsolete, catalog, without_listeners)
                if find():
                    await objects.delete(find, Deadline(HOLD_S))
            except RequestRefused as refused:
                logger.debug("cannot advertise the protocol listeners yet: %s", refused)
        is_awaited = starting.left_s() and endpoints and endpoints_of(catalog, node_id) != endpoints
        await asyncio.sleep(_STARTING_CHECK_S if is_awaited else CHECK_EVERY_S)


async def await_advertised(
    catalog: TopicTables, node_id: int, endpoints: Mapping[str, str]
) -> None:
    """Waits for this node's entry, but briefly, because the controller may be unavailable."""
    if endpoints:
        await poll_until(
            lambda: endpoints_of(catalog, node_id) == endpoints,
            _STARTING_CHECK_S,
            Deadline(_STARTING_S),
        )


def _update_command(
    catalog: TopicTables, node_id: int, wanted: NodeDefinition, request_id: int
) -> PutObject | None:
    if _stored(catalog, node_id) == wanted:
        return None
    row = catalog.object_by_name(NODE_KIND, _object_name(node_id))
    value = wanted.SerializeToString(deterministic=True)
    return PutObject.over(row, NODE_KIND, _object_name(node_id), value, request_id)


def _find_obsolete(catalog: TopicTables, without_listeners: int) -> StoredObject | None:
    """Returns the entry of a removed node, or of the node whose id is `without_listeners`."""
    names = {
        _object_name(row.node_id) for row in catalog.members() if row.node_id != without_listeners
    }
    names.update((ALL_NODES, REMOTE_STORE_NOTE))
    return next((row for row in catalog.objects_of(NODE_KIND) if row.name not in names), None)


def _object_name(node_id: int) -> str:
    return f"_cluster/{node_id}"
