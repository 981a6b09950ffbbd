"""`quorumq serve`: run a node until a signal ends it."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import click
import uvloop

from node.base import config
from node.base.config.near_misses import near_miss_warnings
from node.cli.framework import failures, signals
from node.server.observability import logs
from node.server.workers.parent import die_with_parent

logger = logging.getLogger(__name__)

_METAVARS = {
    "extra": "NAME=HOST:PORT,...",
    "ms": "DURATION",
    "bytes": "SIZE",
    "listen": "HOST:PORT",
    "advertise": "HOST:PORT",
    "max": "INTEGER",
    "workers": "N|auto",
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
    signal stops it immediately. SIGHUP is ignored.

    Exit codes: 0 stopped by a signal, 2 invalid configuration, 10 port in use, 11 data directory of
    another or removed node or of another cluster, 12 unsupported data format, 13 disk full, 14 data
    directory in use, 15 data directory unusable, 16 storage failure while running, 17 version
    incompatible with the cluster, 18 listen address unavailable, 19 encryption_key_command failed,
    1 other failure.
    """
    signals.ignore_sighup()
    near_misses = list(near_miss_warnings(os.environ))
    try:
        settings = config.load(flags, os.environ, config_file)
    except config.ConfigError as error:
        raise failures.CommandFailed("CONFIG", ". ".join([str(error), *near_misses])) from None
    # Nothing is open until `run` has installed the handlers that stop the node gracefully.
    signals.succeed_on_signal()
    die_with_parent()
    logs.configure(
        node_id=settings.node_id, log_format=settings.log_format, log_level=settings.log_level
    )
    for warning in near_misses:
        logger.warning("%s", warning)
    if sys.platform != "linux":
        logger.warning(
            "use Linux in production: on this system, a power loss can lose acknowledged records,"
            " and memory_limit raises no alarm"
        )
    return uvloop.run(_main(settings))


def _main(settings: config.NodeConfig) -> Coroutine[Any, Any, int]:
    """The imports are slow, so they come after the checks, and a supervisor skips the broker's."""
    from node.server.workers.directories import has_workers

    if settings.workers > 1 or has_workers(settings.data_dir):
        from node.server.workers.supervisor import supervise

        return supervise(settings)
    from node.server.node import run

    return run(settings)
