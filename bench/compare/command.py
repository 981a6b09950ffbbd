"""Implements `python -m bench compare`."""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import asdict
from pathlib import Path
from typing import NoReturn

import click
import uvloop

from bench.cluster import ClusterFailed, checkout_environment
from bench.compare.amqp_workloads import CONNECTIONS
from bench.compare.backlog import measure_quorumq, measure_rabbitmq
from bench.compare.brokers import NEEDS_PEER, checkout_name
from bench.compare.install import (
    AMQP_PROTOCOL,
    BACKLOG,
    COMPARISONS,
    KAFKA_PROTOCOL,
    PATTERNS,
    PEERS,
    SAME_CLIENT,
    SET_UP_LIKE,
    STEADY_COMPARISONS,
    install,
    require,
)
from bench.compare.processes import cancel_on_termination
from bench.compare.report import PAGE_SECTIONS, with_results
from bench.compare.results import publish_results, save_backlog, save_run
from bench.compare.rounds import ComparisonProgress, Schedule, compare_with, selected_workloads
from bench.run import measured_commit
from quorumq import QuorumqError, __version__

_FOLDER = click.Path(file_okay=False, resolve_path=True, path_type=Path)
_PAGE = click.Path(exists=True, dir_okay=False, writable=True, path_type=Path)
_SECONDS = 10
_STEADY_SECONDS = 30
_ISOLATED_VARIABLE = "BENCH_COMPARE_ISOLATED"
_WORKLOADS = sorted({w.name for peer in COMPARISONS for w in selected_workloads(peer, ())})


@click.command(context_settings={"show_default": True})
@click.argument("peers", nargs=-1, type=click.Choice((*COMPARISONS, BACKLOG)))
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
@click.option(
    "--seconds",
    type=click.FloatRange(0.1),
    show_default=f"{_STEADY_SECONDS} for steady traffic, otherwise {_SECONDS}",
    help="Length of a measurement.",
)
@click.option("--warmup", type=click.FloatRange(0), default=20, help="Length of a warm-up run.")
@click.option("--messages", type=click.IntRange(10), default=5_000_000, help="Size of `backlog`.")
@click.option("--checkout", type=_FOLDER, help="Replace the peer with this source tree's nodes.")
@click.option("--cache", type=_FOLDER, default=".cache/bench", help="Where peers are installed.")
@click.option("--output", type=_FOLDER, default="results/compare", help="Where results are kept.")
@click.option("--page", type=_PAGE, help="A Markdown page that receives the tables and plots.")
@click.option("--report-only", is_flag=True, help="Report the saved results without measuring.")
def compare(
    peers: tuple[str, ...],
    names: tuple[str, ...],
    rounds: int,
    rounds_max: int | None,
    seconds: float | None,
    warmup: float,
    messages: int,
    checkout: Path | None,
    cache: Path,
    output: Path,
    page: Path | None,
    report_only: bool,
) -> None:
    """Measure quorumq in alternation with RabbitMQ, Kafka, Redis and ActiveMQ, by default all.

    `steady` offers fixed rates to quorumq and RabbitMQ with PerfTest, and `kafka-steady` to quorumq
    and Kafka. The other comparisons run at full speed.

    `rabbitmq` and `kafka` drive each broker with its own client. `kafka-protocol` drives quorumq
    and Kafka with the same Kafka client, and `amqp-protocol` drives quorumq and RabbitMQ with the
    same AMQP client. `redis-protocol` does likewise with Redis, which has two replicas and flushes
    every write, and `activemq-protocol` with one ActiveMQ broker and its JMS client.
    `mqtt-protocol` drives quorumq, RabbitMQ with quorum queues and Mosquitto. `mirror-maker`
    copies out of Kafka. `floor` is a replicated, flushed write in Python without Raft or a broker.
    Those that end in `-patterns` time requeues, transactions, requests and short connections.

    `backlog` runs only when it is named. It fills a queue of quorumq and then one of RabbitMQ with
    messages of 1 KB, restarts the leader's node and drains the queue.
    """
    for peer in peers:
        if peer != BACKLOG and not selected_workloads(peer, names):
            known = ", ".join(workload.name for workload in selected_workloads(peer, ()))
            raise click.BadParameter(f"{peer} has only {known}", param_hint="--workload")
    peers = peers or tuple(peer for peer in COMPARISONS if selected_workloads(peer, names))
    if page:
        _check_page(page)
    if checkout:
        _check_checkout(checkout, peers)
        output /= "checkout"
    try:
        if not report_only:
            output.mkdir(parents=True, exist_ok=True)
            if _ISOLATED_VARIABLE not in os.environ:
                _install_all(peers, cache)
                _restart_isolated()
            rounds_max = max(rounds, rounds_max or 0)
            for peer in peers:
                if peer == BACKLOG:
                    uvloop.run(_measure_backlog(cache, output, messages, checkout))
                    continue
                default_s = _STEADY_SECONDS if peer in STEADY_COMPARISONS else _SECONDS
                schedule = Schedule(rounds, rounds_max, seconds or default_s, warmup, checkout)
                _measure(peer, names, cache, output, schedule)
        click.echo(publish_results(output, page), nl=False)
    except (ClusterFailed, QuorumqError, OSError) as error:
        raise click.ClickException(str(error)) from error
    except asyncio.CancelledError:
        raise click.Abort from None


def _install_all(peers: tuple[str, ...], cache: Path) -> None:
    require("unshare", "ip")
    for peer in filter(PEERS.__contains__, peers):
        install(peer, cache)
    if BACKLOG in peers:
        install(AMQP_PROTOCOL, cache)


def _check_page(page: Path) -> None:
    try:
        for section in PAGE_SECTIONS:
            with_results(page.read_text("utf-8"), "", section)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--page") from error


def _check_checkout(checkout: Path, peers: tuple[str, ...]) -> None:
    # Python would otherwise import the installed version, and compare it with itself.
    if not (checkout / "node" / "v1").is_dir():
        problem = f"{checkout} is not a checkout of quorumq with generated protobuf modules"
        raise click.BadParameter(problem, param_hint="--checkout")
    for peer in peers:
        if SET_UP_LIKE.get(peer, peer) in NEEDS_PEER:
            raise click.BadParameter(f"{peer} needs its peer", param_hint="--checkout")


def _restart_isolated() -> NoReturn:
    """Runs this command again in a network namespace that has only a loopback interface."""
    unshare = ["unshare", "--user", "--map-root-user", "--net"]
    shell = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = [*unshare, *shell, sys.executable, *sys.orig_argv[1:]]
    os.execvpe("unshare", command, os.environ | {_ISOLATED_VARIABLE: "1"})


def _measure(
    peer: str, names: tuple[str, ...], cache: Path, output: Path, schedule: Schedule
) -> None:
    has_one_client = peer in SAME_CLIENT + STEADY_COMPARISONS + PATTERNS
    client = " with the same client" if has_one_client else ""
    title = str(PEERS.get(peer, "The gRPC floor"))
    build = __version__
    if schedule.checkout:
        title = checkout_name(schedule.checkout)
        build = measured_commit()  # Two checkouts can have the same version.
    conditions = (
        f"{title} against quorumq {build}{client} on {os.cpu_count()} cores,"
        f" in measurements of {schedule.seconds:g} s after a warm-up of {schedule.warmup_s:g} s."
    )
    click.echo(f"{title}: starting", err=True)
    progress = ComparisonProgress()
    try:
        uvloop.run(compare_with(peer, cache, names, schedule, progress))
    except BaseException:
        conditions += " The run did not complete."
        raise
    finally:
        if progress.rows:
            conditions += _peak_memory(peer, progress.peaks_mb)
            save_run(output / f"{peer}.json", conditions, progress.rows)


async def _measure_backlog(cache: Path, output: Path, messages: int, checkout: Path | None) -> None:
    cancel_on_termination()
    title = checkout_name(checkout) if checkout else PEERS[AMQP_PROTOCOL]
    conditions = (
        f"{title} against quorumq {__version__} with the same client on {os.cpu_count()} cores,"
        f" in one run with {messages:,} messages."
    )
    runs = {"quorumq": asdict(await measure_quorumq(cache, messages, {}))}
    save_backlog(output, conditions, runs)  # The other run may fail.
    if checkout:
        figures = await measure_quorumq(cache, messages, checkout_environment(checkout))
        runs[checkout_name(checkout)] = asdict(figures)
    else:
        runs["RabbitMQ"] = asdict(await measure_rabbitmq(cache, messages))
    save_backlog(output, conditions, runs)


def _peak_memory(peer: str, peaks_mb: dict[str, float]) -> str:
    if not peaks_mb:
        return ""
    peaks = " and ".join(f"{mb:,.0f} MB ({name})" for name, mb in peaks_mb.items())
    load = "" if peer == KAFKA_PROTOCOL else f" with {CONNECTIONS:,} connections"
    return f" The peak memory of a node{load} was {peaks}."
