"""`quorumq serve`: run a node until a signal ends it."""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import uvloop

from node.base import config
from node.base.config.near_misses import near_miss_warnings
from node.base.config.open_ports import MEMBER_CHOICES, STANDALONE_CHOICES, check_open_ports
from node.base.config.other_brokers import other_broker_warning
from node.base.config.sources import read_settings
from node.base.config.standalone import DEFAULT_USER, DEFINITIONS, names_default_user
from node.base.private_files import GROUP_AND_OTHERS
from node.cli.framework import failures, option, signals
from node.server.observability import logs
from node.server.workers.parent import die_with_parent

if TYPE_CHECKING:
    from node.server.set_up import SetUp

logger = logging.getLogger(__name__)

DEFINITIONS_FILE = Path("/etc/quorumq/definitions.yaml")
_APPLY_ADVICE = "a cluster takes it from `quorumq definitions apply`"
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
@option.flag(
    "--standalone",
    help="Unless node_id or a peer setting is given, run as the only node, with every protocol on"
    " all interfaces. This is the image's default command.",
)
@click.option(
    "--definitions",
    type=click.Path(path_type=Path),
    help="A standalone node applies what has changed in this file before it opens its ports."
    f" Default: the text of {DEFINITIONS}, or else {DEFINITIONS_FILE}, if it exists.",
)
@_with_settings
def command(
    config_file: Path | None, standalone: bool, definitions: Path | None, **flags: str | None
) -> int:
    """Run a node until SIGTERM or SIGINT.

    A node that listens beyond loopback needs --auth-mode, or a standalone node's default user.

    On the first signal, the node transfers leadership, finishes its requests and exits. A second
    signal stops it immediately. SIGHUP is ignored.

    Exit codes: 0 stopped by a signal, 2 invalid configuration, 10 port in use, 11 data directory of
    another or removed node or of another cluster, 12 unsupported data format, 13 disk full, 14 data
    directory in use, 15 data directory unusable, 16 storage failure while running, 17 version
    incompatible with the cluster, 18 listen address unavailable, 19 encryption_key_command failed,
    1 other failure.
    """
    signals.ignore_sighup()
    os.umask(GROUP_AND_OTHERS)  # The workers inherit it.
    ignored = list(near_miss_warnings(os.environ))
    if standalone and (warning := other_broker_warning(os.environ)):
        ignored.append(warning)
    try:
        given = read_settings(flags, os.environ, config_file)
        if standalone and "auth_mode" not in given and _requires_login(given):
            flags["auth_mode"] = "required"
        alone = config.load_standalone(flags, os.environ, config_file) if standalone else None
        settings = alone or config.load(flags, os.environ, config_file)
        check_open_ports(
            settings,
            has_auth_mode="auth_mode" in given or settings.auth_mode == "required",
            choices=STANDALONE_CHOICES if alone else MEMBER_CHOICES,
        )
    except config.ConfigError as error:
        raise failures.CommandFailed("CONFIG", ". ".join([str(error), *ignored])) from None
    if definitions is not None and alone is None:
        raise click.UsageError(f"--definitions needs a standalone node; {_APPLY_ADVICE}")
    # Nothing is open until `run` has installed the handlers that stop the node gracefully.
    signals.succeed_on_signal()
    die_with_parent()
    logs.configure(
        node_id=settings.node_id, log_format=settings.log_format, log_level=settings.log_level
    )
    for warning in ignored:
        logger.warning("%s", warning)
    if sys.platform != "linux":
        logger.warning(
            "use Linux in production: on this system, a power loss can lose acknowledged records,"
            " and memory_limit raises no alarm"
        )
    if alone is not None:
        return uvloop.run(_main(settings, _standalone_setup(settings, definitions)))
    _prepare_member(settings, has_auth_mode="auth_mode" in given, is_image_command=standalone)
    return uvloop.run(_main(settings, None))


def _requires_login(given: Mapping[str, Any]) -> bool:
    from node.store.storage.standalone import requires_login

    has_data_dir = "data_dir" in given
    return names_default_user(os.environ) or (has_data_dir and requires_login(given["data_dir"]))


def _standalone_setup(settings: config.NodeConfig, file: Path | None) -> SetUp:
    from node.cli.nodes.standalone import StandaloneSetup

    if file is None and os.path.lexists(DEFINITIONS_FILE):
        if os.environ.get(DEFINITIONS):
            logger.warning("%s is ignored, because %s is set", DEFINITIONS_FILE, DEFINITIONS)
        else:
            file = DEFINITIONS_FILE
    return StandaloneSetup(settings, file, os.environ)


def _prepare_member(
    settings: config.NodeConfig, *, has_auth_mode: bool, is_image_command: bool
) -> None:
    from node.cli.nodes.standalone import become_member

    become_member(settings, has_auth_mode=has_auth_mode)
    if is_image_command and os.path.lexists(DEFINITIONS_FILE):
        logger.warning("only a standalone node applies %s; %s", DEFINITIONS_FILE, _APPLY_ADVICE)
    if os.environ.get(DEFINITIONS):
        logger.warning("only a standalone node applies %s; %s", DEFINITIONS, _APPLY_ADVICE)
    if names_default_user(os.environ):
        logger.warning(
            "only a standalone node creates the user of %s; a cluster gets its first administrator"
            " through auth_root_token_file",
            DEFAULT_USER,
        )


def _main(settings: config.NodeConfig, setup: SetUp | None) -> Coroutine[Any, Any, int]:
    """The imports are slow, so they come after the checks, and a supervisor skips the broker's."""
    from node.server.workers.directories import has_workers

    if settings.workers > 1 or has_workers(settings.data_dir):
        from node.server.workers.supervisor import supervise

        return supervise(settings)
    # Importing creates only long-lived objects, which the collector would scan again and again.
    gc.disable()
    from node.server.node import run

    gc.enable()
    return run(settings, set_up=setup)
