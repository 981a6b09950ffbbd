"""Calls BackupService through the client library, which retries and changes nodes."""

from __future__ import annotations

from dataclasses import dataclass

from node.metadata.object_model import PROTOCOLS_VERSION
from node.metadata.routing_model import ROUTING_VERSION
from node.rpc import backup_methods as methods
from node.v1 import backup_pb2 as pb
from quorumq import Client
from quorumq.channel import Method, Q, R
from quorumq.errors import FeatureNotEnabled

# Rows refer only to tables before their own, and producer ids are read after the partitions.
TABLES = (
    *("topics", "subscriptions", "producers", "users", "tokens", "acls", "quotas", "objects"),
    *("exchanges", "bindings"),
)
_FIRST_VERSIONS = {
    "objects": PROTOCOLS_VERSION,
    "exchanges": ROUTING_VERSION,
    "bindings": ROUTING_VERSION,
}


@dataclass(frozen=True, slots=True)
class ClusterCatalog:
    rows: pb.BackupCatalog
    cluster_id: str
    machine_version: int
    active_nodes: int


class BackupCalls:
    """Makes each call within the timeout of the client's administrative calls."""

    def __init__(self, client: Client) -> None:
        self._admin = client.admin

    async def call(self, method: Method[Q, R], request: Q) -> R:
        try:
            # The service is internal, so the library has no public way to call it.
            return await self._admin._call(method, request)
        except FeatureNotEnabled as error:
            error.message = f"all nodes must run a version with backups ({error.message})"
            raise

    async def catalog(self, tables: tuple[str, ...] = TABLES) -> ClusterCatalog:
        rows = pb.BackupCatalog()
        page = pb.ExportCatalogResponse()
        for table in tables:
            if page.machine_version < _FIRST_VERSIONS.get(table, 0):
                continue  # Older nodes would refuse the name, and the cluster has no such rows.
            request = pb.ExportCatalogRequest(table=table)
            while True:
                page = await self.call(methods.EXPORT_CATALOG, request)
                rows.MergeFrom(page.rows)
                request.after = page.next_after
                if not request.after:
                    break
        return ClusterCatalog(rows, page.cluster_id, page.machine_version, page.active_nodes)
