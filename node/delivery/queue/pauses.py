"""Enforces the pauses of queues on the node that serves their consumers.

The leaders of a paused queue lease nothing (leader/gate.py), but earlier leases may still be in a
Raft round, in a reserve, on a link or in a buffer. Each node therefore looks at its own catalog in
the last step before a consumer, and returns such records as undelivered. A pause is then complete
as soon as every node has the catalog, for which `spread` waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.api import ControllerAccess, PeerCalls, PeerError, peer_method
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_all
from node.delivery.queue.settings_in_force import SettingsCache
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.topics.delivery_controls import PAUSE_FIELDS
from node.v1.routing_pb2 import TopologyVersion

_APPLY = peer_method("queue.apply_pauses", TopologyVersion, Empty)
_SPREAD_S = 3.0  # A node that takes longer to get the catalog is not in contact with the cluster.
_UNRESTRICTED_MAX = 10_000


class QueuePauses:
    """Answers whether a queue is paused, according to this node's catalog and time.

    `unrestricted` caches the ids of subscriptions with neither a pause nor a rate limit. The path
    of a message tests it first, which costs no call. Each function in `drains` returns when the
    deliveries of paused queues that can no longer be stopped have been completed.
    """

    def __init__(
        self,
        router: PartitionRouter,
        controller: ControllerAccess,
        calls: PeerCalls,
        wall_ms: Callable[[], int],
    ) -> None:
        self.unrestricted: set[str] = set()
        self.drains: list[Callable[[], Awaitable[None]]] = []
        self.settings_of = SettingsCache(router.catalog).get
        self.wall_ms = wall_ms
        self._controller = controller
        self._router = router
        self._alterations = router.catalog.alterations
        self._watchers: dict[Callable[[], None], None] = {}
        calls.serve(_APPLY, self._apply)
        router.watch_catalog(self._catalog_changed)

    def is_paused(self, subscription_id: str) -> bool:
        if (settings := self.settings_of(subscription_id)) is None:
            return False
        if settings.pause_end_ms and settings.is_paused(self.wall_ms()):
            return True
        if settings.rate is None:
            if len(self.unrestricted) >= _UNRESTRICTED_MAX:
                self.unrestricted.clear()
            self.unrestricted.add(subscription_id)
        return False

    def is_restricted(self, subscription_id: str) -> bool:
        """Returns whether the queue is paused or has a rate limit."""
        settings = self.settings_of(subscription_id)
        is_limited = settings is not None and settings.rate is not None
        return is_limited or self.is_paused(subscription_id)

    def watch_once(self, changed: Callable[[], None]) -> None:
        """Calls back when the settings of any queue may next have changed."""
        self._watchers[changed] = None

    def unwatch(self, changed: Callable[[], None]) -> None:
        self._watchers.pop(changed, None)

    def _catalog_changed(self) -> None:
        alterations = self._router.catalog.alterations
        if alterations != self._alterations:
            self._alterations = alterations
            self.unrestricted.clear()
            watchers, self._watchers = self._watchers, {}
            for changed in watchers:
                changed()

    async def spread(self) -> None:
        """Returns when all reachable nodes obey the pauses in this node's catalog."""
        wanted = TopologyVersion(version=self._router.catalog.version)
        deadline = Deadline(_SPREAD_S)

        async def apply_at(node_id: int) -> None:
            while self._router.reaches(node_id) and deadline.left_s():
                if await self._router.ask_node(node_id, _APPLY, wanted, deadline) is not None:
                    return
                await asyncio.sleep(QUICK_RETRY_S)

        nodes = [member.node_id for member in self._router.catalog.members()]
        await ask_all(nodes, apply_at)
        # A node may have begun a read after its answer, at a leader that had not heard yet.
        await ask_all(nodes, apply_at)

    async def spread_policies(self, spread_routes: Callable[[], Awaitable[object]]) -> None:
        """Follows a change of any policy, which can make another one apply to a queue."""
        await spread_routes()
        if policies_of(self._router.catalog).sets(*PAUSE_FIELDS):
            await self.spread()

    async def _apply(self, wanted: TopologyVersion) -> Empty:
        with suppress(TimeoutError):
            async with asyncio.timeout(_SPREAD_S):
                await self._controller.shows(wanted.version)
                for drain in self.drains:
                    await drain()
                return Empty()
        raise PeerError("RETRY", f"catalog version {wanted.version} is not in effect yet")
