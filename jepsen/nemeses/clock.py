"""Wall clocks jump, or run too fast or too slow. The monotonic clock is true, as a kernel keeps
it."""

from __future__ import annotations

from pathlib import Path

from jepsen.nemeses.nemesis import Nemesis

_RIGHT = "+0 x1.0"
_JUMP_S_MAX = 3_600


class NemesisClock(Nemesis):
    """libfaketime reads a file by which the clock of a node is changed while it runs."""

    lasts_s = (2.0, 10.0)
    _victims: tuple[int, ...] = ()

    @classmethod
    def missing(cls) -> str:
        return "" if _library() else "libfaketime is not installed: apt-get install faketime"

    def prepare(self) -> None:
        for node_id, node in self.cluster.nodes.items():
            self._set(node_id, _RIGHT)
            node.environment |= {
                "LD_PRELOAD": str(_library()),
                "FAKETIME_TIMESTAMP_FILE": str(self._file(node_id)),
                "FAKETIME_CACHE_DURATION": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                # This workaround ends timed waits at once, so threads would spin for the GIL.
                "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            }

    async def inject(self) -> object:
        self._victims = tuple(await self.draw_nodes())
        clocks = {node_id: self._draw_clock() for node_id in self._victims}
        for node_id, clock in clocks.items():
            self._set(node_id, clock)
        return clocks

    async def heal(self) -> None:
        for node_id in self._victims:
            self._set(node_id, _RIGHT)

    def _draw_clock(self) -> str:
        """An offset in seconds, or a speed."""
        if self.random.random() < 0.5:
            offset_s = self.random.choice((-1, 1)) * _JUMP_S_MAX ** self.random.random()
            return f"{offset_s:+.3f} x1.0"
        return f"+0 x{self.random.choice((0.5, 0.9, 1.1, 2.0))}"

    def _file(self, node_id: int) -> Path:
        return self.cluster.nodes[node_id].log_path.with_suffix(".clock")

    def _set(self, node_id: int, clock: str) -> None:
        """In one step, for the node may read it at any time."""
        new = self._file(node_id).with_suffix(".new")
        new.write_text(clock + "\n")
        new.rename(self._file(node_id))


def _library() -> Path | None:
    return next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))), None)


NEMESIS = NemesisClock
