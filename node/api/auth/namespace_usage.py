"""Measures the stored bytes of namespaces that have a storage quota, and enforces that quota."""

from __future__ import annotations

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, peer_method
from cluster.interfaces import StorageError
from node.base.background.timing import every
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import pause_if_due
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import namespace_of
from node.store.replica.shared_store import SharedStore
from node.store.shared.size_log import log_instance_sizes
from node.v1.security_pb2 import NamespaceShares

MEASURE_EVERY_S = 2.0
_SHARES = peer_method("quota.namespace_shares", Empty, NamespaceShares)


class NamespaceUsage:
    """Adds up the shares of all nodes, where a replica counts as its size over the number of
    replicas. Unlike a sum over leaders, this does not jump during a failover.

    A node that does not answer keeps its last share. Shared groups keep sums of the sizes that
    their leaders have logged, so only the instances in use have to be measured.
    """

    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._cluster = cluster
        self._router = router
        self._catalog = router.catalog
        self._shares: dict[int, NamespaceShares] = {}  # by node
        cluster.calls.serve(_SHARES, self._serve)

    def stored_bytes(self, namespace: str) -> int:
        return sum(shares.stored_bytes.get(namespace, 0) for shares in self._shares.values())

    def check(self, topic: str) -> None:
        """Raises RequestRefused QUOTA if the namespace of this full topic name is full."""
        if not self._shares:
            return
        namespace = namespace_of(topic)
        quota = self._catalog.namespace_quota(namespace)
        if quota is not None and 0 < quota.stored_bytes_max <= self.stored_bytes(namespace):
            raise RequestRefused(
                "QUOTA",
                f"namespace {namespace} stores {self.stored_bytes(namespace)} bytes, and its quota"
                f" is {quota.stored_bytes_max}: delete records or raise the quota",
                limit=("stored_bytes_per_namespace", quota.stored_bytes_max),
            )

    async def run(self) -> None:
        async for _ in every(MEASURE_EVERY_S, at_once=True):
            while not self._catalog.storage_quotas():
                self._shares = {}
                await self._cluster.controller.shows(self._catalog.version + 1)
            node_ids = [member.node_id for member in self._catalog.members()]
            self._shares = {n: self._shares.get(n, NamespaceShares()) for n in node_ids}
            await ask_all(node_ids, self._update)

    async def _serve(self, _request: Empty) -> NamespaceShares:
        return self._shares.get(self._cluster.node_id) or NamespaceShares()

    async def _update(self, node_id: int) -> None:
        if node_id == self._cluster.node_id:
            self._shares[node_id] = await self._measure()
        elif self._cluster.is_alive(node_id):
            shares = await self._cluster.calls.try_ask(node_id, _SHARES, Empty(), MEASURE_EVERY_S)
            if shares is not None:
                self._shares[node_id] = shares

    async def _measure(self) -> NamespaceShares:
        shares = NamespaceShares()
        await log_instance_sizes(self._router)
        for quota in self._catalog.storage_quotas():
            pool = self._catalog.shared_groups()
            for topic in (*self._catalog.topics_in(quota.namespace), *filter(None, [pool])):
                for group_id in topic.group_ids:
                    await pause_if_due()
                    share = self._share_of(group_id, quota.namespace)
                    shares.stored_bytes[quota.namespace] += share
        return shares

    def _share_of(self, group_id: int, namespace: str) -> int:
        local = self._router.local(group_id)
        group = self._catalog.host_group(group_id)
        if local is None or group is None:
            return 0
        try:
            store = local.store
            if isinstance(store, SharedStore):
                size = store.sizes.total(namespace)
            else:
                size = store.stored_bytes()
            return size // max(1, len(group.replicas))
        except StorageError:
            return 0  # Reads report and repair the damaged index row.
