"""Corrects the wall time of the partitions led here after the cluster's time has jumped.

A partition's time does not go back by itself, so one that is ahead of the clock would stall its
delays and expiry. Its leader then proposes a CorrectTime command.
"""

from __future__ import annotations

import asyncio
import logging

from cluster.api import ClusterTime, RaftRefused
from node.base.background.timing import wait_at_most
from node.base.work.pace import paced
from node.partition.mirrors.table import Role
from node.store.replica import codec
from node.store.replica.local import LocalReplica, LocalReplicas

logger = logging.getLogger(__name__)

_PAUSE_S = 0.1


class TimeCorrector:
    """Checks all partitions every `interval_ms`, and sooner those that have asked for it."""

    def __init__(self, replicas: LocalReplicas, time: ClusterTime, *, interval_ms: int) -> None:
        self._time = time
        self._replicas = replicas
        self._interval_s = interval_ms / 1000
        self._requested: dict[int, None] = {}
        self._has_requests = asyncio.Event()

    def request(self, group_id: int) -> None:
        self._requested[group_id] = None
        self._has_requests.set()

    def check(self, group_id: int) -> None:
        """Corrects one partition at once, so that a newly loaded one is right for its first
        command."""
        local = self._replicas.get(group_id)
        if local is not None and local.group.is_leader:
            self._correct(local)

    async def run(self) -> None:
        while True:
            await wait_at_most(self._interval_s, self._serve_requests())
            await self._correct_suspects()

    async def _correct_suspects(self) -> None:
        """Is separate from the loop, whose variables would keep a deleted partition in memory."""
        now_ms = self._time.now_ms()
        led = self._replicas.led()
        suspect = [
            local for local in led if not local.store.clock.is_behind(local.store.machine, now_ms)
        ]
        await self._correct_all(suspect)

    async def _serve_requests(self) -> None:
        while True:
            await self._has_requests.wait()
            self._has_requests.clear()
            requested, self._requested = self._requested, {}
            replicas = (self._replicas.get(group_id) for group_id in requested)
            await self._correct_all([local for local in replicas if local])
            await asyncio.sleep(_PAUSE_S)

    async def _correct_all(self, replicas: list[LocalReplica]) -> None:
        corrected = 0
        async for local in paced(replicas):
            if local.group.is_leader and self._correct(local):
                corrected += 1
        if corrected:
            logger.warning("correcting the time of %d partitions after a clock jump", corrected)

    def _correct(self, local: LocalReplica) -> bool:
        """Proposes a correction if one is due, and returns whether it did."""
        store = local.store
        if store.machine.mirror.role == Role.COPY:  # It has the time of its source.
            return False
        command = store.clock.due_correction(store.machine) if store.leader_term else None
        if command is None:
            return False
        try:
            future = local.group.propose(codec.encode(command), expected_term=store.leader_term)
        except RaftRefused as error:
            logger.debug("group %d: time not corrected: %s", local.group_id, error)
            return False
        store.clock.correction_proposed(command)
        # Any failure is ignored, because the next leader finds the correction due again.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return True
