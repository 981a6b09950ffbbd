"""Installs the probe of `python -m bench counts` in a process that has this folder on its path.

The probe answers on a Unix socket, from the process's event loop. It imports nothing from the
project, so it can measure any checkout, and the product contains no code for it.
"""

from __future__ import annotations

import cProfile
import ctypes
import json
import os
import resource
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import uvloop

_TRACEPOINTS = Path("/sys/kernel/tracing/events")
_NAMED_SYSTEM_CALLS = (
    *("epoll_pwait", "epoll_wait", "epoll_ctl", "futex", "fdatasync"),
    *("read", "recvfrom", "recvmsg", "write", "writev", "sendto", "sendmsg"),
)
# uvloop implements call_at with call_later.
_COUNTED_METHODS = {"create_task": "tasks", "call_soon": "callbacks", "call_later": "timers"}
_UV_METRICS_WORDS = 32  # The size of libuv's uv_metrics_t, with room for new fields.


class Probe:
    """Reports cumulative counts. Tracing allocates and takes time, so calls are counted in a pass
    of their own."""

    def __init__(self, folder: Path) -> None:
        self._socket_path = folder / f"{os.getpid()}.socket"
        self._library = ctypes.PyDLL(str(folder / "counters.so"))
        self._library.count_allocations()
        self._tracepoints: dict[str, int] = {}
        self._open_tracepoint("system_calls", "raw_syscalls/sys_enter")
        for name in _NAMED_SYSTEM_CALLS:
            self._open_tracepoint(f"system call {name}", f"syscalls/sys_enter_{name}")
        self._profile = cProfile.Profile()
        self._scheduled = dict.fromkeys(_COUNTED_METHODS.values(), 0)

    def listen(self, loop: uvloop.Loop) -> None:
        self._socket_path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(self._socket_path))
        listener.listen()
        loop.add_reader(listener, self._answer, listener, loop)

    def _answer(self, listener: socket.socket, loop: uvloop.Loop) -> None:
        with listener.accept()[0] as connection:
            request = connection.recv(16)
            if request == b"trace":
                self._start_tracing()
            elif request == b"untrace":
                self._stop_tracing()
            counts = self._calls() if request == b"calls" else self._resources(loop)
            connection.sendall(json.dumps({"seconds": time.monotonic(), **counts}).encode())

    def _open_tracepoint(self, name: str, event: str) -> None:
        with suppress(OSError):  # Only privileged users can read tracepoints.
            event_id = int((_TRACEPOINTS / event / "id").read_text())
            if (descriptor := self._library.count_tracepoint(event_id)) >= 0:
                self._tracepoints[name] = descriptor

    def _resources(self, loop: uvloop.Loop) -> dict[str, float]:
        counts: dict[str, float] = {
            name: int.from_bytes(os.read(descriptor, 8), sys.byteorder)
            for name, descriptor in self._tracepoints.items()
        }
        return counts | {
            "allocations": ctypes.c_ulonglong.in_dll(self._library, "allocations").value,
            **_loop_metrics(loop),
            "thread_switches": resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw,
            "cpu_us": 1e6 * time.process_time(),
        }

    def _start_tracing(self) -> None:
        for method, name in _COUNTED_METHODS.items():
            setattr(uvloop.Loop, method, self._counted(getattr(uvloop.Loop, method), name))
        self._profile.enable()

    def _stop_tracing(self) -> None:
        self._profile.disable()
        self._profile.clear()
        for method in _COUNTED_METHODS:
            delattr(uvloop.Loop, method)  # The base class has the original.

    def _counted(self, method: Callable[..., object], name: str) -> Callable[..., object]:
        def counted(*arguments: object, **named: object) -> object:
            self._scheduled[name] += 1
            return method(*arguments, **named)

        return counted

    def _calls(self) -> dict[str, float]:
        self._profile.disable()
        counts: Counter[str] = Counter(self._scheduled)
        for entry in self._profile.getstats():
            code = entry.code
            if isinstance(code, str):
                counts["builtin_calls"] += entry.callcount
                counts[f"builtin {code}"] += entry.callcount
            elif code.co_filename != __file__:
                counts["python_calls"] += entry.callcount
                counts[f"function {code.co_filename}:{code.co_qualname}"] += entry.callcount
        self._profile.enable()
        return dict(counts)


def _loop_metrics(loop: uvloop.Loop) -> dict[str, int]:
    module: Any = uvloop.loop
    unwrap = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
        ("PyCapsule_GetPointer", ctypes.pythonapi)
    )
    address = ctypes.c_void_p(unwrap(module.libuv_get_loop_t_ptr(loop), None))
    metrics = (ctypes.c_uint64 * _UV_METRICS_WORDS)()
    ctypes.PyDLL(module.__file__).uv_metrics_info(address, metrics)
    return {"loop_iterations": metrics[0], "io_events": metrics[1]}


def _install(probe: Probe) -> None:
    def new_loop(loop: uvloop.Loop) -> None:
        initialize(loop)
        probe.listen(loop)

    initialize = uvloop.Loop.__init__
    uvloop.Loop.__init__ = new_loop  # type: ignore[method-assign,assignment]


if _folder := os.environ.get("BENCH_PROBE_FOLDER"):
    _install(Probe(Path(_folder)))
