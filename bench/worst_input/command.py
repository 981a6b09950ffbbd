"""Implements `python -m bench worst-input`."""

from __future__ import annotations

import asyncio
import importlib
import inspect
import json
import pkgutil
import secrets
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import nullcontext
from itertools import groupby
from typing import Any

import click
import uvloop

from bench.cluster import ClusterFailed
from bench.usage import cpu_s, peak_rss_mb, reset_peak_rss
from bench.worst_input import inputs
from bench.worst_input.probed_node import ProbedNode, probed_node

Input = Callable[[ProbedNode], Awaitable[str]]

HOLD_MS_MAX = 100
MODULES = tuple(module.name for module in pkgutil.iter_modules(inputs.__path__))
_TIMEOUT_S = 300
_AFTERMATH_S = 0.2  # Closing a connection has a cost too.
_SHOWN_STACKS = 6


def all_inputs() -> dict[str, Input]:
    """Returns the inputs by their names, such as `amqp.nested_tables`."""
    return {
        f"{module}.{name}": value
        for module in MODULES
        for name, value in vars(importlib.import_module(f"{inputs.__name__}.{module}")).items()
        if inspect.iscoroutinefunction(value)
        and value.__module__ == f"{inputs.__name__}.{module}"
        and not name.startswith("_")
    }


@click.command("worst-input")
@click.argument("prefixes", nargs=-1)
@click.option("--stacks", is_flag=True, help="Show where the longest hold was spent.")
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="A node setting.")
@click.option("--json", "as_json", is_flag=True, help="One JSON line for each input.")
def worst_input(
    prefixes: tuple[str, ...], stacks: bool, settings: tuple[str, ...], as_json: bool
) -> None:
    """Send the most expensive inputs to one node. Print the longest hold of its event loop in CPU
    time, and the growth of its peak memory. PREFIXES select inputs, as in `amqp` or `http.deep`."""
    known = all_inputs()
    if unknown := [one for one in prefixes if not any(name.startswith(one) for name in known)]:
        raise click.UsageError(f"no input begins with {unknown[0]}; there are {', '.join(known)}")
    chosen = {name: send for name, send in known.items() if name.startswith(prefixes or "")}

    async def report() -> bool:
        has_failed = False
        async for line in _measure_all(chosen, dict(one.partition("=")[::2] for one in settings)):
            click.echo(json.dumps(line) if as_json else _text(line, stacks))
            has_failed |= line["failed"]
        return has_failed

    try:
        sys.exit(uvloop.run(report()))
    except ClusterFailed as error:
        raise click.ClickException(str(error)) from error


async def _measure_all(
    chosen: Mapping[str, Input], settings: Mapping[str, str]
) -> AsyncIterator[dict[str, Any]]:
    def node_of(name: str) -> tuple[bool, str]:
        return name.endswith("_before_login"), name.partition(".")[0]

    with tempfile.NamedTemporaryFile("w") as token:
        print(secrets.token_hex(), file=token, flush=True)
        secured = {"auth_mode": "required", "auth_root_token_file": token.name}
        for (is_secured, module), names in groupby(sorted(chosen, key=node_of), node_of):
            defined = vars(importlib.import_module(f"{inputs.__name__}.{module}"))
            async with (
                defined.get("node_settings", lambda: nullcontext({}))() as own,
                probed_node({**(secured if is_secured else {}), **own, **settings}) as node,
            ):
                for name in names:
                    yield {"input": name, **await _measure(node, chosen[name])}


async def _measure(node: ProbedNode, send: Input) -> dict[str, Any]:
    await node.longest_hold()
    reset_peak_rss(node.pid)
    before_mb, before_s = peak_rss_mb(node.pid), cpu_s(node.pid)
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            outcome, has_failed = await send(node), False
    except Exception as error:
        outcome, has_failed = repr(error), True
    node.disconnect()
    await asyncio.sleep(_AFTERMATH_S)
    hold = await node.longest_hold()
    return {
        **hold,
        "stacks": dict(Counter(hold["stacks"]).most_common(_SHOWN_STACKS)),
        "cpu_ms": round(1000 * (cpu_s(node.pid) - before_s)),
        "added_rss_mb": round(peak_rss_mb(node.pid) - before_mb),
        "outcome": outcome,
        "failed": has_failed,
        "ok": not has_failed and hold["hold_ms"] <= HOLD_MS_MAX,
    }


def _text(line: Mapping[str, Any], with_stacks: bool) -> str:
    verdict = "FAILED" if line["failed"] else "ok" if line["ok"] else "SLOW"
    text = (
        f"{line['input']:<44} {verdict:<6} hold {line['hold_ms']:>4} ms (gc {line['gc_ms']:>3})"
        f"  cpu {line['cpu_ms']:>5} ms  memory {line['added_rss_mb']:>+4} MB"
        f"  {line['outcome'][: None if line['failed'] else 70]}"
    )
    stacks = line["stacks"].items() if with_stacks else ()
    return "\n".join([text, *(f"    {ms:>3} ms {stack}" for stack, ms in stacks)])
