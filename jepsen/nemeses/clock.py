"""Wall clocks jump, or run too fast or too slow. The monotonic clock is true, as a kernel keeps
it."""

from __future__ import annotations

from pathlib import Path

from jepsen.nemeses.nemesis import NODES, Nemesis

JUMP = "jump"  # of most clocks by the same amount, at least until a node reports it
_RIGHT = "+0 x1.0"
_JUMP_S_MAX = 3_600
_COMMON_JUMP_S_MIN = 600


class NemesisClock(Nemesis):
    """libfaketime reads a file by which the clock of a node is changed while it runs."""

    targets = (*NODES, JUMP)
    lasts_s = (2.0, 10.0)
    _victims: tuple[int, ...] = ()

    @classmethod
    def missing(cls) -> str:
        return "" if _library() else "libfaketime is not installed: apt-get install faketime"

    def prepare(self) -> None:
        for node_id, node in self.cluster.nodes.items():
            node.environment |= faked_clock(self._file(node_id))

    async def inject(self) -> object:
        target = self.draw_target()
        if target == JUMP:
            jump = self._draw_jump(self.random.uniform(_COMMON_JUMP_S_MIN, _JUMP_S_MAX))
            clocks = dict.fromkeys(await self.draw_nodes("majority"), jump)
        else:
            clocks = {node_id: self._draw_clock() for node_id in await self.draw_nodes(target)}
        self._victims = tuple(clocks)
        for node_id, clock in clocks.items():
            set_clock(self._file(node_id), clock)
        if target == JUMP:
            reaction = await self.reaction(self._victims, "quorumq_clock_jump_seconds")
            return {"clocks": clocks, **reaction}
        return clocks

    async def heal(self) -> None:
        for node_id in self._victims:
            set_clock(self._file(node_id), _RIGHT)

    def _draw_clock(self) -> str:
        """An offset in seconds, or a speed."""
        if self.random.random() < 0.5:
            return self._draw_jump(_JUMP_S_MAX ** self.random.random())
        return f"+0 x{self.random.choice((0.5, 0.9, 1.1, 2.0))}"

    def _draw_jump(self, seconds: float) -> str:
        """Forward or back."""
        return f"{self.random.choice((-1, 1)) * seconds:+.3f} x1.0"

    def _file(self, node_id: int) -> Path:
        return self.cluster.nodes[node_id].log_path.with_suffix(".clock")


def faked_clock(file: Path) -> dict[str, str]:
    """Returns the environment of a process whose clock is right until `set_clock` changes it."""
    set_clock(file, _RIGHT)
    return {
        "LD_PRELOAD": str(_library()),
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # This workaround ends timed waits at once, so threads would spin for the GIL.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


def set_clock(file: Path, clock: str) -> None:
    """Replaces the file in one step, because the node may read it at any time."""
    new = file.with_suffix(".new")
    new.write_text(clock + "\n")
    new.rename(file)


def _library() -> Path | None:
    return next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))), None)


NEMESIS = NemesisClock
