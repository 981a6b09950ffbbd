"""`python -m bench SCENARIO --json`; `all` runs every scenario, `profile SCENARIO` tells where the
time goes.

Exit codes: 0 measured, whether or not the figures reach their targets; 1 a scenario itself failed
(a produce was refused, a record was lost); 2 usage.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # a killed node is no news here
# As in the command line, this saves a thread switch per message.
os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client")
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")  # a program that is started could hang

import click
import grpc.aio
import uvloop

from bench.client_libraries import compare_clients
from bench.cluster import ClusterFailed
from bench.compare.capacity import capacity
from bench.compare.command import compare
from bench.counts.command import counts
from bench.lines import short, table
from bench.machine import NoYardstick
from bench.object_store import STORE_KINDS
from bench.profiler import NoProfiler, Profiler
from bench.run import Options, measure
from bench.security_cost import COMPARED, security_cost
from bench.storage_cost import BULK_SCENARIOS, storage_cost
from bench.targets import PHASES, SCENARIOS
from bench.typed_values import compare_values
from bench.worst_input.command import worst_input
from clients.conformance.driver import LANGUAGES, AdapterFailed, LibraryError
from quorumq import QuorumqError

_HELP = {"help_option_names": ["-h", "--help"]}
# The leaders of these two scenarios do not live long enough.
_PROFILED = [name for name in SCENARIOS if name not in ("failover", "kafka-failover")]
_REPORT_LINES = 16
_FAILURES = (
    AdapterFailed,
    ClusterFailed,
    LibraryError,
    NoProfiler,
    NoYardstick,
    QuorumqError,
    grpc.aio.AioRpcError,
)
_SCALE_OPTION = click.option(
    "--scale",
    type=click.FloatRange(min=0.001, max=1),
    default=1.0,
    show_default=True,
    help="Fraction of the full number of records.",
)
_DECORATORS = (
    click.option("--json", "as_json", is_flag=True, help="One JSON line instead of a table."),
    click.option(
        "--seconds",
        type=click.FloatRange(min=1),
        default=30.0,
        show_default=True,
        help="Duration of the measurement.",
    ),
    click.option(
        "--warmup",
        type=click.FloatRange(min=0),
        default=5.0,
        show_default=True,
        help="Seconds of load before the measurement.",
    ),
    click.option(
        "--kills",
        type=click.IntRange(1),
        help="Number of node kills. [failover 30, restart 5, soak 10, tiered 3]",
    ),
    click.option(
        "--scale",
        type=click.FloatRange(min=0.001, max=1),
        default=1.0,
        show_default=True,
        help="Fraction of the scenario's full size, in records, partitions or rounds.",
    ),
    click.option(
        "--nodes", type=click.IntRange(1, 15), default=3, show_default=True, help="Cluster size."
    ),
    click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="A node setting."),
    click.option("--secure", is_flag=True, help="Use TLS, and the token of a user with ACLs."),
    click.option(
        "--tiered", type=click.Choice(STORE_KINDS), help="Offload all topics to such a store."
    ),
    click.option("--encrypted", is_flag=True, help="Encrypt the nodes' data."),
    click.option(
        "--nodes-external",
        metavar="HOST:PORT,...",
        default="",
        help="Measure this cluster instead of a new one.",
    ),
)
_MANY_QUEUES_OPTIONS = (
    click.Option(
        ["--protocol"],
        type=click.Choice(("redis", "amqp")),
        default="redis",
        show_default=True,
        help="Whether many-queues uses Redis streams or AMQP queues.",
    ),
    click.Option(
        ["--phase", "phases"],
        type=click.Choice(PHASES),
        multiple=True,
        help="A phase of many-queues to run after the creation. Repeatable. [default: all]",
    ),
)


def _with_options(function: Callable[..., None]) -> Callable[..., None]:
    for decorator in reversed(_DECORATORS):
        function = decorator(function)
    return function


@click.group(context_settings=_HELP)
def main() -> None:
    """Start a local cluster and measure its throughput, latency and resource use."""


@main.command("all", context_settings=_HELP)
@_with_options
def all_scenarios(as_json: bool, **given: Any) -> None:
    """Run every scenario and print one line for each."""
    options = _options(**given)
    codes = [_report(name, options, json.dumps if as_json else short) for name in SCENARIOS]
    sys.exit(max(codes))


@main.command("profile", context_settings=_HELP)
@click.argument("scenario", type=click.Choice(_PROFILED))
@click.option(
    "--output",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("results/profiles"),
    show_default=True,
    help="Folder for collapsed stacks and top functions.",
)
@_with_options
def profile(scenario: str, output: Path, as_json: bool, **given: Any) -> None:
    """Profile the busiest leader and the client. Profiling slows them down, so do not compare the
    results with those of other runs."""
    try:
        profiler = Profiler(output, scenario)
    except NoProfiler as error:
        _tell(error)
        sys.exit(1)
    code = _report(scenario, _options(**given), json.dumps if as_json else short, profiler)
    for path in profiler.reports:
        top = path.read_text().splitlines()[:_REPORT_LINES]
        print(f"\n{path}", *top, sep="\n")
    sys.exit(code)


@main.command("security-cost", context_settings=_HELP)
@click.argument("scenarios", nargs=-1, type=click.Choice(COMPARED))
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@_with_options
def secured_ratios(scenarios: tuple[str, ...], rounds: int, as_json: bool, **given: Any) -> None:
    """Alternate secured and plaintext runs, and print the ratios of their throughput."""
    options, form = _options(**given | {"secure": True}), json.dumps if as_json else table
    names = scenarios or COMPARED
    sys.exit(max(_report_one(name, security_cost(name, options, rounds), form) for name in names))


@main.command("storage-cost", context_settings=_HELP)
@click.argument("scenario", type=click.Choice(BULK_SCENARIOS), default="produce")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@_with_options
def storage_ratios(scenario: str, rounds: int, as_json: bool, **given: Any) -> None:
    """Alternate plain, tiered and encrypted runs, and print the ratios of their throughput."""
    measurement = storage_cost(scenario, _options(**given), rounds)
    sys.exit(_report_one(scenario, measurement, json.dumps if as_json else table))


@main.command("clients", context_settings=_HELP)
@click.argument("languages", nargs=-1, type=click.Choice(LANGUAGES[1:]))
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@_SCALE_OPTION
@click.option("--json", "as_json", is_flag=True, help="One JSON line instead of a table.")
def client_ratios(languages: tuple[str, ...], rounds: int, scale: float, as_json: bool) -> None:
    """Alternate the client libraries on one cluster, and print their ratios to the Python client.
    Build the adapters first, with `make adapters`."""
    measurement = compare_clients(languages or LANGUAGES[1:], rounds=rounds, scale=scale)
    sys.exit(_report_one("clients", measurement, json.dumps if as_json else table))


@main.command("values", context_settings=_HELP)
@click.argument("languages", nargs=-1, type=click.Choice(LANGUAGES))
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@_SCALE_OPTION
@click.option("--json", "as_json", is_flag=True, help="One JSON line instead of a table.")
def value_costs(languages: tuple[str, ...], rounds: int, scale: float, as_json: bool) -> None:
    """Alternate raw bytes, typed values and traced values in each client library.
    Build the adapters first, with `make adapters`."""
    measurement = compare_values(languages or LANGUAGES, rounds=rounds, scale=scale)
    sys.exit(_report_one("values", measurement, json.dumps if as_json else table))


def _scenario(name: str) -> click.Command:
    @click.command(name, help=SCENARIOS[name].meaning, context_settings=_HELP)
    @_with_options
    def command(as_json: bool, **given: Any) -> None:
        sys.exit(_report(name, _options(**given), json.dumps if as_json else table))

    return command


main.add_command(capacity)
main.add_command(compare)
main.add_command(counts)
main.add_command(worst_input)
for _name in SCENARIOS:
    main.add_command(_scenario(_name))
for _name in ("many-queues", "profile"):
    main.commands[_name].params += _MANY_QUEUES_OPTIONS


def _options(
    *,
    seconds: float,
    warmup: float,
    kills: int | None,
    scale: float,
    nodes: int,
    settings: tuple[str, ...],
    secure: bool,
    tiered: str | None,
    encrypted: bool,
    nodes_external: str,
    protocol: str = "redis",
    phases: tuple[str, ...] = (),
) -> Options:
    if secure and nodes_external:
        raise click.UsageError(
            "--secure starts a new cluster; for an external one, set QUORUMQ_CA_FILE and"
            " QUORUMQ_TOKEN"
        )
    return Options(
        seconds=seconds,
        warmup_s=warmup,
        kills=kills,
        scale=scale,
        nodes=nodes,
        settings=dict(setting.partition("=")[::2] for setting in settings),
        external=nodes_external,
        secure=secure,
        tiered=tiered or "",
        encrypted=encrypted,
        protocol=protocol,
        phases=phases,
    )


def _report(
    scenario: str,
    options: Options,
    form: Callable[[dict[str, Any]], str],
    profiler: Profiler | None = None,
) -> int:
    """The exit code. Prints a line for each size."""
    codes = []
    for size in SCENARIOS[scenario].sizes:
        sized = replace(options, scale=options.scale * size)
        codes.append(_report_one(scenario, measure(scenario, sized, profiler=profiler), form))
    return max(codes)


def _report_one(
    scenario: str,
    measurement: Coroutine[Any, Any, dict[str, Any]],
    form: Callable[[dict[str, Any]], str],
) -> int:
    failed: Exception | None = None
    interrupted = False  # an except* block cannot exit
    try:
        line = uvloop.run(measurement)
    except* _FAILURES as group:
        failed = _first(group)
    except* KeyboardInterrupt:
        interrupted = True
    if interrupted:
        sys.exit(130)
    if failed is not None:
        _tell(failed, scenario)
        return 1
    print(form(line), flush=True)
    return 1 if line["failures"] else 0


def _first(group: BaseExceptionGroup[Any]) -> Exception:
    first: Any = group
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    assert isinstance(first, Exception)
    return first


def _tell(error: Exception, scenario: str = "") -> None:
    where = f"{scenario}: " if scenario else ""
    print(f"error: BENCH: {where}{' '.join(str(error).split())}", file=sys.stderr)


if __name__ == "__main__":
    main()
