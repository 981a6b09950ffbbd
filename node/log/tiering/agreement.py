"""Makes sure that all nodes use the same remote store, and the one that they used before.

The first upload writes a marker object, and the catalog then notes that. From then on, a store
without the marker is the wrong one, or is not mounted. A copy of the store has the marker too, so
the nodes of a partition's replicas must also find each new object before their data is deleted.
"""

from __future__ import annotations

import asyncio
from math import inf

from google.protobuf.wrappers_pb2 import StringValue

from cluster.api import Cluster, ControllerUnavailable, Group, PeerError, peer_method
from node.base.rpc.fan_out import ask_each
from node.log.tiering.names import marker_name, probe_name
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.model import NODE_KIND, REMOTE_STORE_NOTE
from node.store.objects.store import WRITE_PAUSE_S, StoreFailed
from node.store.tiering.remote import READ_TIMEOUT_S, RemoteStore

NO_STORE = "the setting remote_store is missing"
_FIND = peer_method("tiering.find", StringValue, StringValue)  # It answers with a problem, or "".
_MARKER = b"A quorumq cluster keeps records in this folder. It offloads none without this file.\n"


class StoreAgreement:
    """Checks the stores of the nodes. Raises StoreFailed with a message for operators."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, store: RemoteStore | None) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._store = store
        self._probing = asyncio.Lock()
        self._probed_at = -inf
        cluster.calls.serve(_FIND, self._find)

    @property
    def is_in_use(self) -> bool:
        """Whether the cluster has ever been about to offload records."""
        return self._catalog.object_by_name(NODE_KIND, REMOTE_STORE_NOTE) is not None

    @property
    def _marker(self) -> str:
        return marker_name(self._catalog.cluster_id)

    async def check_own(self) -> bool:
        """Checks that this node's store answers, and is the one in use. Returns whether it has
        the marker yet."""
        if self._store is None:
            raise StoreFailed(NO_STORE)
        is_expected = self.is_in_use
        has_marker = await self._store.get(self._marker, 0, 1) is not None
        if is_expected and not has_marker:
            raise StoreFailed(
                f"{self._store.location} lacks {self._marker}, so it is not mounted or is not the"
                " store that this cluster has used. If that store is lost, note the first local"
                " offsets, then create the file, and purge the records before those offsets"
            )
        return has_marker

    async def prepare(self, group: Group) -> None:
        """Checks with small requests that an upload of the group can succeed."""
        if not self.is_in_use:  # An outdated catalog must not put the marker into a wrong store.
            try:
                await self._cluster.controller.refresh()
            except ControllerUnavailable as error:
                raise StoreFailed(f"the first upload needs the controller: {error}") from error
        if not await self.check_own():
            await self.require_marker()
        await self._require_found(group, self._marker)
        # The write comes last, since retries would use up MinIO's 10,000 versions of a name.
        async with self._probing:
            await self._probe()

    async def require_marker(self) -> None:
        """Checks that this node's store has the marker and accepts writes."""
        await self.check_own()
        async with self._probing:
            await self._probe()

    async def _probe(self) -> None:
        """Writes the marker if it is missing, and otherwise a file that only this node writes."""
        assert self._store is not None
        loop = asyncio.get_running_loop()
        if loop.time() < self._probed_at + WRITE_PAUSE_S:
            return
        if not self.is_in_use and await self._store.get(self._marker, 0, 1) is None:
            try:
                await self._store.put(self._marker, _MARKER)
            except StoreFailed:  # Another node may have written it within the same second.
                if await self._store.get(self._marker, 0, 1) is None:
                    raise
        else:
            await self._store.put(probe_name(self._catalog.cluster_id, self._cluster.node_id), b"")
        self._probed_at = loop.time()

    async def confirm(self, group: Group, name: str) -> None:
        """Checks that the local copies of an uploaded object's records may be deleted."""
        await self._require_found(group, name)
        await self.check_own()

    async def _require_found(self, group: Group, name: str) -> None:
        """Asks the live nodes of the group, or all nodes the first time. A dead one must not fill
        the disks of the others."""
        cluster = self._cluster
        catalog = self._catalog
        if (row := catalog.group(group.group_id)) is None:
            raise StoreFailed("the partition was deleted")
        node_by_replica = {replica.replica_id: replica.node_id for replica in row.replicas}
        others = () if self.is_in_use else (member.node_id for member in catalog.machines())
        asked = sorted(filter(cluster.is_alive, {*node_by_replica.values(), *others}))

        async def ask(node_id: int) -> str:
            try:
                request = StringValue(value=name)
                timeout_s = READ_TIMEOUT_S + 5
                return (await cluster.calls.ask_member(node_id, _FIND, request, timeout_s)).value
            except PeerError as error:
                return f"it does not answer: {error}"

        for node_id, problem in zip(asked, await ask_each(asked, ask), strict=True):
            if problem:
                machine_id = catalog.machine_of(node_id)
                raise StoreFailed(f"node {machine_id} cannot read a new object: {problem}")
        voters = group.configuration.voters
        confirming = [voter for voter in voters if node_by_replica.get(voter) in asked]
        has_majority = 2 * len(confirming) > len(voters)
        if not has_majority:
            raise StoreFailed("too few replicas are alive to confirm an upload")

    async def _find(self, request: StringValue) -> StringValue:
        if self._store is None:
            return StringValue(value=NO_STORE)
        try:
            if await self._store.get(request.value, 0, 1) is not None:
                return StringValue()
        except StoreFailed as error:
            return StringValue(value=str(error))
        problem = f"it is not in {self._store.location}. All nodes must share one remote_store"
        return StringValue(value=problem)
