"""`quorumq serve`: run a node until a signal ends it."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import uvloop

from node import config, startup
from node.cli import failures, signals
from node.observability import logs

# Set by node/local_cluster.py to its own process id: the node then dies with it.
PARENT_VARIABLE = "QUORUMQ_LAUNCHER_PID"
_PR_SET_PDEATHSIG = 1
_METAVARS = {
    "ms": "DURATION",
    "bytes": "SIZE",
    "listen": "HOST:PORT",
    "advertise": "HOST:PORT",
    "max": "INTEGER",
}


def _metavar(name: str) -> str:
    words = name.split("_")
    return next((_METAVARS[word] for word in words if word in _METAVARS), words[-1].upper())


def _with_settings(command: Callable[..., Any]) -> Callable[..., Any]:
    """One option for each row of the configuration table."""
    for setting in reversed(config.SETTINGS):
        command = click.option(
            config.flag_of(setting.name),
            setting.name,
            metavar=_metavar(setting.name),
            help=f"{setting.metadata['meaning']} [{config.shown_default(setting)}]".replace(
                "`", ""
            ),
        )(command)
    return command


@click.command("serve")
@click.option(
    "--config",
    "config_file",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="QUORUMQ_CONFIG",
    show_envvar=True,
    help="TOML configuration file. Flags and QUORUMQ_* variables take precedence.",
)
@_with_settings
def command(config_file: Path | None, **flags: str | None) -> int:
    """Run a node until SIGTERM or SIGINT.

    On the first signal, the node transfers leadership, finishes its requests and exits. A second
    signal stops it immediately.

    Exit codes: 0 stopped by a signal, 2 invalid configuration, 10 port in use, 11 data directory of
    another or removed node or of another cluster, 12 unsupported data format, 13 disk full, 14 data
    directory in use, 15 data directory unusable, 16 storage failure while running, 17 version
    incompatible with the cluster, 18 listen address unavailable, 1 other failure.
    """
    try:
        settings = config.load(flags, os.environ, config_file)
    except config.ConfigError as error:
        raise failures.CommandFailed("CONFIG", str(error), exit_code=startup.EXIT_CONFIG) from None
    # Nothing is open until `run` has installed the handlers that stop the node gracefully.
    signals.succeed_on_signal()
    _die_with_launcher()
    logs.configure(
        node_id=settings.node_id, log_format=settings.log_format, log_level=settings.log_level
    )
    from node.server import run  # after the checks: it imports the whole broker

    try:
        return uvloop.run(run(settings))
    except startup.StartupError as error:
        raise failures.CommandFailed(error.reason, str(error), exit_code=error.exit_code) from error


def _die_with_launcher() -> None:
    """The kernel kills us when the thread that started us ends. A launcher that died before we
    asked for that shows by our having another parent."""
    launcher = os.environ.get(PARENT_VARIABLE)
    if launcher is None:
        return
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(launcher):
        sys.exit(failures.OTHER)
