"""Holds what a supervisor knows about one worker across the worker's restarts."""

from __future__ import annotations

from dataclasses import dataclass

from node.base.config import NodeConfig
from node.server.workers.process import WorkerProcess

TICK_S = 1.0
# Silence is counted in the supervisor's ticks, so that a pause of the whole machine is not silence.
UNREADY_AFTER_TICKS = 5
HUNG_AFTER_TICKS = 60
_BACKOFF_S_MIN, _BACKOFF_S_MAX = 0.1, 10.0
_STABLE_AFTER_S = 30.0


@dataclass(slots=True)
class Slot:
    """`process` is None while the worker waits to start."""

    config: NodeConfig
    is_retiring: bool
    process: WorkerProcess | None = None
    restarts: int = 0
    _backoff_s: float = 0.0

    @property
    def is_ready(self) -> bool:
        process = self.process
        if process is None or (process.silent_ticks or 0) >= UNREADY_AFTER_TICKS:
            return False
        return process.status.is_ready

    def next_backoff_s(self, ran_for_s: float) -> float:
        """Counts a restart and returns its delay, which doubles while the runs are short."""
        self.restarts += 1
        doubled = 0.0 if ran_for_s >= _STABLE_AFTER_S else 2 * self._backoff_s
        self._backoff_s = min(max(doubled, _BACKOFF_S_MIN), _BACKOFF_S_MAX)
        return self._backoff_s
