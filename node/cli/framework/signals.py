"""Defines what a signal does while a command has no handler of its own.

The kernel discards a signal that process 1 does not handle, and a container runs its command as
process 1. The handlers here do not raise, because an import or a finalizer can swallow exceptions.
"""

from __future__ import annotations

import logging
import os
import signal

from node.cli.framework import failures


def terminate_on_sigterm() -> None:
    """Makes SIGTERM end the process at once, even if it is process 1, unless it is ignored."""
    if signal.getsignal(signal.SIGTERM) == signal.SIG_IGN:
        return
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))
    else:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def ignore_sighup() -> None:
    """Makes this process, and the workers that it starts, survive SIGHUP.

    Hooks that renew certificates send it to ask for a reload, which a node does by itself.
    """
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


def succeed_on_signal() -> None:
    """Makes SIGTERM and SIGINT end the process with exit code 0, once its log is written."""

    def end(_number: int, _frame: object) -> None:
        logging.shutdown()
        os._exit(failures.OK)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, end)
