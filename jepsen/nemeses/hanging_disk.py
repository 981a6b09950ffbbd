"""The disk of a leader answers no flush, or no write either, until the fault ends."""

from __future__ import annotations

from jepsen.checkers.progress import PAUSE_S_MAX
from jepsen.disk import Requests
from jepsen.disk.nemesis import DiskNemesis


class NemesisHangingDisk(DiskNemesis):
    """Nothing fails. While only flushes hang, the node's event loop keeps running and answering.
    A blocked write may stop that loop too."""

    targets = ("flushes", "writes")
    lasts_s = (PAUSE_S_MAX + 1, PAUSE_S_MAX + 8)  # A shorter fault could not show a stall.
    _victim = 0

    def prepare(self) -> None:
        super().prepare()
        self.gate_flushes()

    async def inject(self) -> object:
        self._victim = await self.draw_leader()
        requests = Requests[self.draw_target().upper()]
        disk = self.disk_of(self._victim)
        disk.take_counts()
        disk.hang(requests)
        effect = {"nodes": [self._victim], "hanging": requests.name.lower()}
        return effect | await self.until_delayed(disk)

    async def heal(self) -> None:
        if self._victim:
            self.disk_of(self._victim).hang(None)


NEMESIS = NemesisHangingDisk
