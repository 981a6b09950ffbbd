"""Records one point of the whole cluster's history in each slot."""

from __future__ import annotations

import asyncio
import logging
from typing import NoReturn

from cluster.api import Cluster, peer_method
from cluster.controller.model import Member
from node.api.admin.history.activity import ActivityMeter, figures_of
from node.api.admin.history.backlogs import BacklogMeter
from node.api.admin.history.points import CLUSTER, COARSE, FINE, NODE, rolled_up
from node.api.admin.history.store import HistoryStore
from node.api.admin.statistics import AdminStatistics
from node.base.rpc.fan_out import ask_each
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.workers import by_node
from node.v1 import monitoring_pb2 as own

logger = logging.getLogger(__name__)

_ACTIVITY = peer_method("history.activity", own.HistorySlots, own.MemberActivity)
_ANSWER_S = 1.0
_STANDBY_S, _STANDBY_RANK_MAX = 3.0, 2
_FINE_PER_COARSE = COARSE.step_ms // FINE.step_ms


class HistoryRecorder:
    """The lowest node records each slot when it ends, and the others do so if no point arrives.

    This needs no leader, so the history continues while the cluster has lost its majority.
    """

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        statistics: AdminStatistics,
        store: HistoryStore,
    ) -> None:
        self._cluster = cluster
        self._catalog = router.catalog
        self._statistics = statistics
        self._store = store
        self._backlogs: BacklogMeter | None = None
        self._recorded_slot = 0
        cluster.calls.serve(_ACTIVITY, ActivityMeter(statistics).read)

    async def run(self) -> NoReturn:
        while True:
            slot, elapsed_ms = divmod(self._cluster.time.now_ms(), FINE.step_ms)
            await asyncio.sleep((FINE.step_ms - elapsed_ms + 1) / 1000)
            if self._cluster.node_id not in (storing_members := self._store.storing_members()):
                continue
            rank = min(storing_members.index(self._cluster.node_id), _STANDBY_RANK_MAX)
            await asyncio.sleep(rank * _STANDBY_S)
            if slot == self._recorded_slot or self._store.get(FINE, slot) is not None:
                self._backlogs = None  # Its figures would be outdated at the next takeover.
                continue
            try:
                await self._record(slot)
            except Exception:  # A failed task would stop the node, which statistics must never do.
                logger.exception("recording the history failed")

    async def _record(self, slot: int) -> None:
        request = own.HistorySlots(step_ms=FINE.step_ms, slots=[slot])

        async def ask(member: Member) -> own.MemberActivity | None:
            if not self._cluster.is_alive(member.node_id):
                return None
            return await self._cluster.calls.try_ask(member.node_id, _ACTIVITY, request, _ANSWER_S)

        answers = await ask_each(self._catalog.members(), ask)
        members = [one for one in answers if one is not None]
        self._backlogs = self._backlogs or BacklogMeter(self._catalog, self._statistics)
        point = await self._backlogs.read(members)
        point.step_ms, point.slot = FINE.step_ms, slot
        point.scopes[CLUSTER].values.update(figures_of(members))
        for node_id, workers in by_node(self._catalog, members).items():
            point.scopes[f"{NODE}{node_id}"].values.update(figures_of(workers))
        coarse = self._finished_minute(slot)
        self._recorded_slot = slot
        await self._store.publish([point, *coarse])

    def _finished_minute(self, slot: int) -> list[own.HistoryPoint]:
        """Rolls up the latest minute that has points, even if the whole cluster stopped in it."""
        first = slot - slot % _FINE_PER_COARSE
        earlier = range(first - 1, first - FINE.length, -1)
        if self._recorded_slot >= first:
            return []
        last = next((one for one in earlier if self._store.get(FINE, one) is not None), None)
        if last is None or self._store.get(COARSE, minute := last // _FINE_PER_COARSE) is not None:
            return []
        slots = range(minute * _FINE_PER_COARSE, last + 1)
        found = (self._store.get(FINE, one) for one in slots)
        return [rolled_up([point for point in found if point is not None], minute)]
