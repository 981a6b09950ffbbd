"""Installs the probe of `python -m bench worst-input` in a process with this folder on its path.

The probe measures the CPU time of each iteration of the event loop. It includes the other Python
threads, because the loop waits for one that holds the interpreter lock. Connecting to the probe's
Unix socket returns the longest iteration since the last connection.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import signal
import socket
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path
from types import FrameType

import uvloop

_TICK_S = 0.002
_SAMPLE_S = 0.008
_SAMPLED_FRAMES = 6


class HoldProbe:
    def __init__(self, loop: uvloop.Loop, folder: Path) -> None:
        self._loop = loop
        self._used_s: dict[threading.Thread, float] = {}
        self._samples: dict[str, int] = {}  # the CPU milliseconds that preceded each stack
        self._sampled_at_s = 0.0
        self._collecting_s = 0.0
        self._longest: tuple[float, float, dict[str, int]] = (0.0, 0.0, {})
        path = folder / f"{os.getpid()}.socket"
        path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        loop.add_reader(self._listener, self._answer)

    def _answer(self) -> None:
        if not self._used_s:
            gc.callbacks.append(self._time_collection)
            signal.signal(signal.SIGPROF, self._sample)
            signal.siginterrupt(signal.SIGPROF, False)
            self._tick()
        self._end_iteration()
        hold_s, collecting_s, samples = self._longest
        self._longest = (0.0, 0.0, {})
        report = {"hold_ms": round(1000 * hold_s), "gc_ms": round(1000 * collecting_s)}
        with self._listener.accept()[0] as connection, suppress(BrokenPipeError):
            connection.sendall(json.dumps({**report, "stacks": samples}).encode())

    def _tick(self) -> None:
        self._end_iteration()
        self._loop.call_later(_TICK_S, self._tick)

    def _end_iteration(self) -> None:
        before, self._used_s = self._used_s, {}
        for thread in threading.enumerate():
            with suppress(OSError):  # The thread has just ended.
                # This is the id of the thread's CPU clock on Linux.
                self._used_s[thread] = time.clock_gettime(~(thread.native_id or 0) << 3 | 6)
        spent_s = sum(used - before.get(thread, used) for thread, used in self._used_s.items())
        if spent_s > self._longest[0]:
            self._longest = spent_s, self._collecting_s, self._samples
        self._samples, self._collecting_s = {}, 0.0
        self._sampled_at_s = time.thread_time()
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_S, _SAMPLE_S)

    def _time_collection(self, phase: str, _details: object) -> None:
        self._collecting_s += time.thread_time() * (1 if phase == "stop" else -1)

    def _sample(self, _number: int, frame: FrameType | None) -> None:
        frames = list(traceback.walk_stack(frame))[:_SAMPLED_FRAMES]
        places = (f"{os.path.basename(one.f_code.co_filename)}:{line}" for one, line in frames)
        stack, now_s = " < ".join(places), time.thread_time()
        spent_ms, self._sampled_at_s = round(1000 * (now_s - self._sampled_at_s)), now_s
        self._samples[stack] = self._samples.get(stack, 0) + spent_ms


def _install(folder: Path) -> None:
    def new_loop(loop: uvloop.Loop) -> None:
        initialize(loop)
        HoldProbe(loop, folder)

    initialize = uvloop.Loop.__init__
    uvloop.Loop.__init__ = new_loop  # type: ignore[method-assign,assignment]


if _folder := os.environ.get("BENCH_PROBE_FOLDER"):
    atexit.register(signal.setitimer, signal.ITIMER_PROF, 0)  # It would outlive its handler.
    _install(Path(_folder))
