"""Disks have little room left, or none."""

from __future__ import annotations

from jepsen.disk.nemesis import DiskNemesis
from jepsen.nemeses.nemesis import NODES

NO_SPACE = "no-space"  # on a majority, at least until one of its nodes is affected
MIB = 1 << 20
_ROOMS = (0, 1 * MIB, 20 * MIB, 200 * MIB)


class NemesisDiskFull(DiskNemesis):
    """From a write that fails at once to the room below which a node takes no more records."""

    targets = (*NODES, NO_SPACE)
    lasts_s = (2.0, 8.0)
    _victims: tuple[int, ...] = ()

    async def inject(self) -> object:
        target = self.draw_target()
        if target != NO_SPACE:
            return await self._limit(target, self.random.choice(_ROOMS))
        done = await self._limit("majority", 0)
        # A write may fail before the node has measured its disk, and then the node restarts.
        pids = {node.pid for node in self.cluster.nodes.values()}
        return done | await self.reaction(
            self._victims, "quorumq_disk_full", lambda node: node.pid not in pids
        )

    async def _limit(self, target: str, free_bytes: int) -> dict[str, object]:
        self._victims = tuple(await self.draw_nodes(target))
        for node_id in self._victims:
            self.disk_of(node_id).limit_room(free_bytes)
        return {"nodes": self._victims, "free_bytes": free_bytes}

    async def heal(self) -> None:
        for node_id in self._victims:
            self.disk_of(node_id).limit_room(None)


NEMESIS = NemesisDiskFull
