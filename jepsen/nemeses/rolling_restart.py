"""All nodes are stopped in order and started again, one after the other, as for an upgrade."""

from __future__ import annotations

import asyncio

from jepsen.cluster import READY_TIMEOUT_S, NodeFailed
from jepsen.nemeses.nemesis import Nemesis

_LOOK_S = 0.1
_CALM_S = 3.0  # Clients and health checks thus also meet the whole cluster between restarts.


class NemesisRollingRestart(Nemesis):
    """The next one waits until the last one is ready, and with `planned` until it has caught up."""

    targets = ("all", "planned")
    lasts_s = (0.0, 1.0)

    async def inject(self) -> object:
        nodes = list(self.cluster.nodes)
        self.random.shuffle(nodes)
        for node_id in nodes:
            await self.cluster.nodes[node_id].stop()
            await self.cluster.restart([node_id])
            await self.cluster.wait_ready([node_id])
            if self.target == "planned":
                await self._wait_until_caught_up(node_id)
                await asyncio.sleep(_CALM_S)
        return nodes

    async def _wait_until_caught_up(self, node_id: int) -> None:
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                while not await self.cluster.has_caught_up(node_id):  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_S)
        except TimeoutError:
            raise NodeFailed(f"node {node_id} has not caught up in {READY_TIMEOUT_S} s") from None

    async def heal(self) -> None:
        """It may have been interrupted."""
        await self.cluster.restart(self.cluster.nodes)


NEMESIS = NemesisRollingRestart
