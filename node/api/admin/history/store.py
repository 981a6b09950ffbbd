"""Stores the points of the history in the node's engine, and copies them between nodes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, peer_method
from cluster.interfaces import CorruptRow, StorageError
from node.api.admin.history.points import COARSE, FINE, Tier
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import paced
from node.store.storage import keys
from node.v1 import monitoring_pb2 as own

logger = logging.getLogger(__name__)

_PUT = peer_method("history.put", own.HistoryPoints, Empty)
_GET = peer_method("history.get", own.HistorySlots, own.HistoryPoints)
_TIERS = {tier.step_ms: tier for tier in (FINE, COARSE)}
_PAGE_POINTS = 50
_PEER_TIMEOUT_S = 2.0
_ROOM_BYTES_MIN = 16 << 20


class HistoryStore:
    """Each tier is a ring of rows, so the history never grows and none of it stays in memory.

    The first worker of every node receives each new point. Any member fetches those that it has
    missed when it is asked for them. Writes are not synced, because other nodes have copies.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._calls = cluster.calls
        self._engine = cluster.platform.engine
        cluster.calls.serve(_PUT, self._serve_put)
        cluster.calls.serve(_GET, self._serve_get)

    def storing_members(self) -> list[int]:
        """Returns the first worker of each node that is up, in order."""
        machines = self._cluster.catalog.machines()
        return [one.node_id for one in machines if self._cluster.is_alive(one.node_id)]

    def get(self, tier: Tier, slot: int) -> own.HistoryPoint | None:
        with suppress(CorruptRow):  # The point is fetched again, or the chart has a gap.
            if (data := self._engine.get(_key(tier, slot))) is not None:
                point = own.HistoryPoint.FromString(data)
                return point if point.slot == slot else None
        return None

    async def publish(self, points: Sequence[own.HistoryPoint]) -> None:
        self._put(points)
        request = own.HistoryPoints(points=points)
        send = partial(self._calls.try_ask, method=_PUT, request=request, timeout_s=_PEER_TIMEOUT_S)
        await ask_all(self._others(), send)

    async def fetch(self, tier: Tier, slots: Sequence[int], deadline: Deadline) -> None:
        """Copies the points that this member lacks from other nodes, as far as time allows."""
        missing = {slot: None async for slot in paced(slots) if self.get(tier, slot) is None}
        for node_id in self._others():
            after = -1
            while deadline.left_s():
                wanted = [slot for slot in missing if slot > after]
                if not wanted:
                    break
                request = own.HistorySlots(step_ms=tier.step_ms, slots=wanted)
                timeout_s = min(_PEER_TIMEOUT_S, deadline.left_s())
                page = await self._calls.try_ask(node_id, _GET, request, timeout_s)
                if page is None:
                    break
                self._put(page.points)
                for point in page.points:
                    del missing[point.slot]
                    after = point.slot
                if len(page.points) < _PAGE_POINTS:
                    break

    def _others(self) -> list[int]:
        return [node_id for node_id in self.storing_members() if node_id != self._cluster.node_id]

    def _put(self, points: Sequence[own.HistoryPoint]) -> None:
        try:
            if not points or self._engine.room_bytes < _ROOM_BYTES_MIN:
                return  # A failed write would stop the node.
            batch = self._engine.new_batch()
            for point in points:
                if (tier := _TIERS.get(point.step_ms)) is not None:
                    batch.put(_key(tier, point.slot), point.SerializeToString(deterministic=True))
            self._engine.write(batch)
        except StorageError as error:  # The next write of a replica stops the node.
            logger.warning("cannot save the history: %s", error)

    async def _serve_put(self, request: own.HistoryPoints) -> Empty:
        self._put(request.points)
        return Empty()

    async def _serve_get(self, request: own.HistorySlots) -> own.HistoryPoints:
        page = own.HistoryPoints()
        tier = _TIERS.get(request.step_ms)
        async for slot in paced(request.slots):
            if tier is None or len(page.points) == _PAGE_POINTS:
                break
            if (point := self.get(tier, slot)) is not None:
                page.points.append(point)
        return page


def _key(tier: Tier, slot: int) -> bytes:
    return keys.HISTORY + tier.step_ms.to_bytes(4) + (slot % tier.length).to_bytes(4)
