"""Disables the fork handlers of gRPC's C core. The package imports this module before grpc.

With grpc.aio, those handlers restart threads in the child on inconsistent state, which crashes even
children that never use gRPC.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

FORK_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"


def _disable_fork_handlers() -> bool:
    """Returns False if the program has enabled the handlers, or if it is too late."""
    was_set = FORK_VARIABLE in os.environ
    if os.environ.setdefault(FORK_VARIABLE, "0").lower() not in ("0", "f", "false", "n", "no"):
        return False
    core = sys.modules.get("grpc._cython.cygrpc")
    if core is None:
        return True
    # The core read its variables when it was imported, and no public function makes it read them
    # again. The private one is not thread-safe. If a release lacks it, forking.py logs a warning.
    if not hasattr(core, "reset_grpc_config_vars") or _core_may_be_running():
        return was_set
    core.reset_grpc_config_vars()
    return True


def _core_may_be_running() -> bool:
    try:
        names = [(thread / "comm").read_bytes() for thread in Path("/proc/self/task").iterdir()]
    except OSError:
        return True
    return any(name.startswith((b"grpc", b"event_engine")) for name in names)


FORK_HANDLERS_DISABLED = _disable_fork_handlers()
