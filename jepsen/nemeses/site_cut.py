"""Cuts the network between two clusters, each of which stays whole."""

from __future__ import annotations

from jepsen.hosts import CannotRun, everybody_between
from jepsen.nemeses.nemesis import Nemesis


class NemesisSiteCut(Nemesis):
    """Needs a workload with two sites. Connections hang, they are not refused."""

    targets = ()
    lasts_s = (2.0, 10.0)

    def prepare(self) -> None:
        if not self.cluster.sites:
            raise CannotRun(f"the nemesis {self.name} needs a workload with two clusters")

    async def inject(self) -> object:
        sides = [list(site.nodes) for site in self.cluster.sites]
        self.cluster.hosts.cut(self.name, everybody_between(*sides))
        return {"sites": sides}

    async def heal(self) -> None:
        self.cluster.hosts.join(self.name)


NEMESIS = NemesisSiteCut
