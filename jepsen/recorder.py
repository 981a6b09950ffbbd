"""Writes down what happens, in the order in which it does."""

from __future__ import annotations

import copy
import json
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

Process = int | str


class Recorder:
    """The history of a run: one line for the begin and one for the end of each operation.

    `ok`: done. `fail`: certainly not done. `info`: nobody knows; the process that gets it ends, for
    its operation may still take effect at any time."""

    def __init__(self, path: Path, *, now_ns: Callable[[], int] = time.monotonic_ns) -> None:
        self._file = path.open("w", encoding="utf-8")
        self._now_ns = now_ns
        self._began_ns = now_ns()
        self._indexes = count()
        self._processes = count()
        self._marks: dict[str, str] = {}

    def for_workload(self, name: str) -> Recorder:
        """Returns a recorder that writes to the same history and marks its events with `name`."""
        return self._marking(workload=name)

    def for_site(self, name: str) -> Recorder:
        """Does the same for the clients of one of two clusters."""
        return self._marking(site=name)

    def _marking(self, **marks: str) -> Recorder:
        recorder = copy.copy(self)
        recorder._marks = self._marks | marks
        return recorder

    def now_ns(self) -> int:
        """Since the run began, as in the history."""
        return self._now_ns() - self._began_ns

    def new_process(self) -> int:
        return next(self._processes)

    def write(
        self, process: Process, kind: str, function: str, value: Any, error: str = ""
    ) -> None:
        """`kind`: invoke, ok, fail or info."""
        line = {
            "index": next(self._indexes),
            "time": self.now_ns(),
            "process": process,
            "type": kind,
            "f": function,
            "value": value,
        }
        if error:
            line["error"] = error
        self._file.write(json.dumps(line | self._marks, separators=(",", ":")) + "\n")

    def close(self) -> None:
        self._file.close()
