"""Disks take long for each flush, for each read that is not in memory, and maybe for each write."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from jepsen.disk import Requests
from jepsen.disk.nemesis import DiskNemesis
from jepsen.metrics import gauge
from jepsen.nemeses.nemesis import NODES

LASTING = "lasting"
_DELAYS_MS = (20, 100, 500, 2500)
_LASTING_DELAY_MS = 200
_HAND_OVER_S = 60.0
_LOOK_S = 0.5


class NemesisSlowDisk(DiskNemesis):
    """From slow to almost dead; nothing fails. With `lasting`, the flushes of one leader stay slow
    until it has given up its leaderships."""

    targets = (*NODES, LASTING)
    lasts_s = (2.0, 10.0)
    _victims: tuple[int, ...] = ()

    def prepare(self) -> None:
        super().prepare()
        self.gate_flushes()

    async def inject(self) -> object:
        if self.target == LASTING:
            return await self._slow_down_leader()
        self._victims = tuple(await self.draw_nodes(self.target or self.random.choice(NODES)))
        delay_ms = self.random.choice(_DELAYS_MS)
        requests = self.random.choice(list(Requests))
        for node_id in self._victims:
            self.disk_of(node_id).delay(delay_ms, requests)
        return {"nodes": self._victims, "delay_ms": delay_ms, "slow": requests.name.lower()}

    async def heal(self) -> None:
        for node_id in self._victims:
            self.disk_of(node_id).delay(0)

    async def _slow_down_leader(self) -> object:
        node = self.cluster.nodes[await self.draw_leader()]
        self._victims = (node.node_id,)
        self.disk_of(node.node_id).delay(_LASTING_DELAY_MS)
        effect = {"nodes": self._victims, "delay_ms": _LASTING_DELAY_MS, "has_handed_over": False}
        endpoint, access = node.metrics_endpoint, self.cluster.access
        with suppress(TimeoutError):
            async with asyncio.timeout(_HAND_OVER_S):
                while await gauge(endpoint, "quorumq_leaders", access) != 0:  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_S)
            effect["has_handed_over"] = True
        return effect


NEMESIS = NemesisSlowDisk
