"""Is the entry point of a worker process. Only a supervisor runs it."""

from __future__ import annotations

import os
import signal
import socket
import sys

import uvloop

from node.server.workers.parent import CHANNEL_VARIABLE, die_with_parent

if __name__ == "__main__":
    # A terminal sends SIGINT to the whole process group. The supervisor decides what follows.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent()
    from node.server.workers.worker import work  # This imports the whole broker.

    sys.exit(uvloop.run(work(socket.socket(fileno=int(os.environ[CHANNEL_VARIABLE])))))
