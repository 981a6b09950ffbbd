"""Implements `python -m bench compare`."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import NoReturn

import click
import uvloop

from bench.cluster import ClusterFailed
from bench.compare.amqp_workloads import CONNECTIONS
from bench.compare.install import COMPARISONS, KAFKA_PROTOCOL, PEERS, SAME_CLIENT, install, require
from bench.compare.plot import svg
from bench.compare.report import PLOT_FILE, ComparisonRow, markdown, with_results
from bench.compare.rounds import Schedule, compare_with, selected_workloads
from bench.run import measured_commit
from quorumq import QuorumqError

_FOLDER = click.Path(file_okay=False, resolve_path=True, path_type=Path)
_PAGE = click.Path(exists=True, dir_okay=False, writable=True, path_type=Path)
_ISOLATED_VARIABLE = "BENCH_COMPARE_ISOLATED"
_WORKLOADS = sorted({w.name for peer in COMPARISONS for w in selected_workloads(peer, ())})


@click.command(context_settings={"show_default": True})
@click.argument("peers", nargs=-1, type=click.Choice(COMPARISONS))
@click.option(
    "--workload",
    "names",
    multiple=True,
    type=click.Choice(_WORKLOADS),
    help="Measure only this workload. Repeat the option for several.",
)
@click.option("--rounds", type=click.IntRange(1), default=5, help="Measurements per workload.")
@click.option(
    "--rounds-max",
    type=click.IntRange(1),
    help="Add rounds up to this number while the result could lie on either side of its target.",
)
@click.option("--seconds", type=click.FloatRange(0.1), default=10, help="Length of a measurement.")
@click.option("--warmup", type=click.FloatRange(0), default=20, help="Length of a warm-up run.")
@click.option("--cache", type=_FOLDER, default=".cache/bench", help="Where peers are installed.")
@click.option("--output", type=_FOLDER, default="results/compare", help="Where results are kept.")
@click.option("--page", type=_PAGE, help="A Markdown page that receives the table and the plot.")
@click.option("--report-only", is_flag=True, help="Report the saved results without measuring.")
def compare(
    peers: tuple[str, ...],
    names: tuple[str, ...],
    rounds: int,
    rounds_max: int | None,
    seconds: float,
    warmup: float,
    cache: Path,
    output: Path,
    page: Path | None,
    report_only: bool,
) -> None:
    """Measure quorumq in alternation with RabbitMQ, Kafka, Redis and ActiveMQ, by default all.

    `rabbitmq` and `kafka` drive each broker with its own client. `kafka-protocol` drives quorumq
    and Kafka with the same Kafka client, and `amqp-protocol` drives quorumq and RabbitMQ with the
    same AMQP client. `redis-protocol` does likewise with Redis, which has two replicas and flushes
    every write, and `activemq-protocol` with one ActiveMQ broker and its JMS client.
    `mqtt-protocol` drives quorumq, RabbitMQ with quorum queues and Mosquitto. `mirror-maker`
    copies out of Kafka. `floor` is a replicated, flushed write in Python without Raft or a broker.
    """
    for peer in peers:
        if not selected_workloads(peer, names):
            known = ", ".join(workload.name for workload in selected_workloads(peer, ()))
            raise click.BadParameter(f"{peer} has only {known}", param_hint="--workload")
    peers = peers or tuple(peer for peer in COMPARISONS if selected_workloads(peer, names))
    if page:
        try:
            with_results(page.read_text("utf-8"), "")
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--page") from error
    try:
        if not report_only:
            output.mkdir(parents=True, exist_ok=True)
            if _ISOLATED_VARIABLE not in os.environ:
                require("unshare", "ip")
                for peer in filter(PEERS.__contains__, peers):
                    install(peer, cache)
                _restart_isolated()
            schedule = Schedule(rounds, max(rounds, rounds_max or 0), seconds, warmup)
            for peer in peers:
                _measure(peer, names, cache, output, schedule)
        _publish(output, page)
    except (ClusterFailed, QuorumqError, OSError) as error:
        raise click.ClickException(str(error)) from error
    except asyncio.CancelledError:
        raise click.Abort from None


def _restart_isolated() -> NoReturn:
    """Runs this command again in a network namespace that has only a loopback interface."""
    unshare = ["unshare", "--user", "--map-root-user", "--net"]
    shell = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = [*unshare, *shell, sys.executable, *sys.orig_argv[1:]]
    os.execvpe("unshare", command, os.environ | {_ISOLATED_VARIABLE: "1"})


def _measure(
    peer: str, names: tuple[str, ...], cache: Path, output: Path, schedule: Schedule
) -> None:
    client = " with the same client" if peer in SAME_CLIENT else ""
    title = PEERS.get(peer, "The gRPC floor")
    selection = "".join(
        f"--workload {one.name} " for one in selected_workloads(peer, names) if names
    )
    conditions = (
        f"{title} against quorumq {measured_commit()}{client} on {os.cpu_count()} cores:"
        f" `{selection}--rounds {schedule.rounds} --rounds-max {schedule.rounds_max}"
        f" --seconds {schedule.seconds:g} --warmup {schedule.warmup_s:g}`."
    )
    click.echo(f"{title}: starting", err=True)
    comparison = compare_with(peer, cache, names, schedule)
    rows, memory_mb = uvloop.run(comparison)
    if memory_mb:
        peaks = " and ".join(f"{mb:,.0f} MB ({name})" for name, mb in memory_mb.items())
        load = "" if peer == KAFKA_PROTOCOL else f" with {CONNECTIONS:,} connections"
        conditions += f" The peak memory of a node{load} was {peaks}."
    save_run(output / f"{peer}.json", conditions, rows)


def save_run(path: Path, conditions: str, rows: list[ComparisonRow]) -> None:
    """Replaces the saved rows of the workloads that were measured, and keeps the others."""
    saved = json.loads(path.read_text()) if path.exists() else {"rows": []}
    merged = {(row["workload"], row["peer"]): row for row in saved["rows"]}
    merged |= {(row.workload, row.peer): asdict(row) for row in rows}
    if len(merged) > len(rows):
        conditions = f"{saved['conditions']} Later: {conditions}"
    run = {"conditions": conditions, "rows": list(merged.values())}
    path.write_text(json.dumps(run, indent=2) + "\n")


def _publish(output: Path, page: Path | None) -> None:
    """Reports the latest saved run of every peer, so that peers can be measured separately."""
    paths = [output / f"{peer}.json" for peer in COMPARISONS]
    runs = [json.loads(path.read_text()) for path in paths if path.exists()]
    if not runs:
        raise click.ClickException(f"{output} contains no results")
    rows = [ComparisonRow(**row) for run in runs for row in run["rows"]]
    table, plot = markdown(rows, [run["conditions"] for run in runs]), svg(rows)
    (output / "comparison.md").write_text(table, "utf-8")
    (output / PLOT_FILE).write_text(plot, "utf-8")
    if page:
        page.with_name(PLOT_FILE).write_text(plot, "utf-8")
        page.write_text(with_results(page.read_text("utf-8"), table), "utf-8")
    click.echo(table, nl=False)
