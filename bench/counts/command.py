"""Implements `python -m bench counts`."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path

import click
import uvloop

from bench.cluster import ClusterFailed
from bench.counts.measurement import Counts, count_operations

OPERATIONS = ("produce", "unary", "amqp-publish", "job", "amqp-job", "amqp-get")
FIGURES = (
    *("python_calls", "builtin_calls", "allocations", "tasks", "callbacks", "loop_iterations"),
    *("io_events", "timers", "thread_switches", "system_calls", "cpu_us"),
)
_LISTS = ("function", "builtin", "system call")
_LISTED_MIN = 0.05
_CHECKOUT = click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path)


@click.command(context_settings={"show_default": True})
@click.argument("names", nargs=-1, type=click.Choice(OPERATIONS))
@click.option("--operations", type=click.IntRange(1), default=400, help="Length of a round.")
@click.option("--checkout", type=_CHECKOUT, help="Measure this source tree instead.")
@click.option(
    "--functions",
    type=click.IntRange(0),
    default=0,
    metavar="N",
    help="List the N most frequent functions, built-ins and system calls of each process.",
)
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="A node setting.")
@click.option("--json", "as_json", is_flag=True, help="One JSON line instead of each table.")
def counts(
    names: tuple[str, ...],
    operations: int,
    checkout: Path | None,
    functions: int,
    settings: tuple[str, ...],
    as_json: bool,
) -> None:
    """Count the calls, allocations, tasks and system calls that one produce or one job costs on
    the leader, the followers and the client. By default, all kinds of operation are counted."""
    root = checkout or Path(__file__).parents[2]
    if not (root / "node" / "local_cluster.py").exists():
        raise click.BadParameter(f"{root} is not a checkout of quorumq", param_hint="--checkout")
    node_settings = dict(setting.partition("=")[::2] for setting in settings)

    async def report() -> None:
        async for name, roles in count_operations(
            names or OPERATIONS, root, operations, node_settings
        ):
            summary = {role: _summary(found, functions, root) for role, found in roles.items()}
            click.echo(
                json.dumps({"operation": name, **summary}) if as_json else _text(name, summary)
            )

    try:
        uvloop.run(report())
    except ClusterFailed as error:
        raise click.ClickException(str(error)) from error


def _summary(found: Counts, functions: int, root: Path) -> Counts:
    """Returns the figures, followed by the most frequent entries of each list."""
    summary = {figure: found[figure] for figure in FIGURES if figure in found}
    ranked = sorted(found, key=lambda name: -found[name])
    folders = re.compile(rf"{re.escape(str(root))}/|/\S*/(site-packages|python3\.\d+)/")
    for kind in _LISTS:
        listed = [n for n in ranked if n.startswith(f"{kind} ") and found[n] >= _LISTED_MIN]
        summary |= {folders.sub("", name): found[name] for name in listed[:functions]}
    return {name: round(count, 2) for name, count in summary.items()}


def _text(name: str, roles: Mapping[str, Counts]) -> str:
    lines = [f"{name:<16}" + "".join(f"{role:>10}" for role in roles)]
    for figure in FIGURES:
        cells = (f"{found[figure]:.1f}" if figure in found else "-" for found in roles.values())
        lines.append(f"{figure:<16}" + "".join(f"{cell:>10}" for cell in cells))
    for role, found in roles.items():
        if listed := [f"{n:8.2f}  {entry}" for entry, n in found.items() if entry not in FIGURES]:
            lines += ["", f"{name}, {role}:", *listed]
    return "\n".join([*lines, ""])
