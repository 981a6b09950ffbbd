"""Makes the client usable in processes that fork.

grpc.aio has one completion queue and one polling thread per process, and cannot recreate them in
a child. The fork handlers of gRPC's C core also crash children that never use gRPC. Therefore:

- Those handlers are disabled by grpc_setup.py. If they are not, the first fork logs a warning.
- A child of a process that has connected never enters the C core. It uses Http2Channel instead.
- The child does not finalize inherited clients. Their destructors would wait for threads that do
  not exist, and would remove sockets from the epoll set that the child shares with its parent.
"""

from __future__ import annotations

import gc
import logging
import os
import threading

from quorumq.channel import Channel
from quorumq.channel_security import ChannelSecurity
from quorumq.errors import Closed
from quorumq.grpc_channel import GrpcChannel
from quorumq.grpc_setup import FORK_HANDLERS_DISABLED, FORK_VARIABLE


class _ForkState:
    """Tracks whether this process inherited gRPC's state. Its methods are the fork handlers."""

    def __init__(self) -> None:
        self.has_connected = False
        self.inherited_grpc = False
        self._lock = threading.RLock()  # several threads may fork at once
        self._gc_was_enabled = False
        self._has_warned = False

    def before(self) -> None:
        if self.has_connected and not (FORK_HANDLERS_DISABLED or self._has_warned):
            self._has_warned = True  # Python ignores exceptions from fork handlers
            _log.warning(
                "This process forks while gRPC's fork handlers are active, so the child may crash"
                " or hang. Start the program with %s=0, or use the 'spawn' start method",
                FORK_VARIABLE,
            )
        # Other fork handlers could trigger a collection in the child before `in_child` runs.
        self._lock.acquire()
        self._gc_was_enabled = gc.isenabled()
        gc.disable()

    def resume(self) -> None:
        if self._gc_was_enabled:
            gc.enable()
        self._lock.release()

    def in_child(self) -> None:
        if self.has_connected:
            self.inherited_grpc = True
            gc.freeze()  # every client is part of a reference cycle, see ClientGuard
        self.resume()


def open_channel(endpoint: str, security: ChannelSecurity | None = None) -> Channel:
    """Returns a channel that works in this process."""
    if _state.inherited_grpc:
        from quorumq.h2_channel import Http2Channel

        return Http2Channel(endpoint, security)
    _state.has_connected = True
    return GrpcChannel(endpoint, security)


def inherited_error() -> Closed:
    """Returns the error for using an object that belongs to the parent process."""
    return Closed(
        "this object was created before a fork and belongs to the parent process. Call connect()"
        " in the child and create producers, readers and consumers there; settle records in the"
        " process that received them",
        reason="FORKED",
    )


_log = logging.getLogger("quorumq")
_state = _ForkState()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_state.before, after_in_parent=_state.resume, after_in_child=_state.in_child
    )
