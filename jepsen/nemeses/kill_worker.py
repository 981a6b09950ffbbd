"""Kills single worker processes, which their supervisors restart."""

from __future__ import annotations

from jepsen.hosts import CannotRun
from jepsen.nemeses.nemesis import Nemesis


class NemesisKillWorker(Nemesis):
    """Sends SIGKILL to one worker of each victim, while the node's other workers keep running."""

    lasts_s = (1.0, 4.0)

    def prepare(self) -> None:
        if any(node.workers < 2 for node in self.cluster.nodes.values()):
            raise CannotRun(f"the nemesis {self.name} needs --workers 2 or more")

    async def inject(self) -> object:
        killed = {}
        for node_id in await self.draw_nodes():
            node = self.cluster.nodes[node_id]
            worker = self.random.randrange(node.workers)
            if node.kill_worker(worker):  # Another fault may have ended it already.
                killed[node_id] = worker
        return {"nodes": list(killed), "workers": list(killed.values())} if killed else None

    async def heal(self) -> None:
        """Does nothing, because restarting the worker is the supervisor's job."""


NEMESIS = NemesisKillWorker
