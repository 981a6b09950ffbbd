"""Implements `python -m bench capacity`, which measures the latency of quorumq at given rates."""

from __future__ import annotations

from pathlib import Path
from statistics import median

import click
import uvloop

from bench.cluster import ClusterFailed
from bench.compare.driver import NODES
from bench.compare.install import STEADY, install
from bench.compare.processes import cancel_on_termination
from bench.compare.steady_driver import steady_quorumq
from bench.compare.steady_traffic import SteadyFigures, TrafficShape
from bench.compare.steady_workloads import SteadyWorkload

_POSITIVE = click.IntRange(1)
_FOLDER = click.Path(file_okay=False, resolve_path=True, path_type=Path)


@click.command(context_settings={"show_default": True})
@click.argument("rates", nargs=-1, required=True, type=_POSITIVE)
@click.option("--queues", type=_POSITIVE, default=50, help="Number of queues.")
@click.option("--size", type=_POSITIVE, default=1000, help="Bytes per message.")
@click.option("--rounds", type=_POSITIVE, default=3, help="Measurements per rate.")
@click.option("--seconds", type=_POSITIVE, default=30, help="Length of a measurement.")
@click.option("--warmup", type=_POSITIVE, default=5, help="Seconds of load before a measurement.")
@click.option("--cache", type=_FOLDER, default=".cache/bench", help="Where PerfTest is installed.")
def capacity(
    rates: tuple[int, ...],
    queues: int,
    size: int,
    rounds: int,
    seconds: int,
    warmup: int,
    cache: Path,
) -> None:
    """Offer each of the RATES, in messages/s, to three nodes with one worker each.

    The load is that of `compare steady`. The report has the medians of the rounds, and the highest
    p99 of any round.
    """

    async def measure(rate: int) -> SteadyFigures:
        cancel_on_termination()
        workload = SteadyWorkload("capacity", "", TrafficShape(queues, rate, size), warmup)
        return await workload.measure(steady_quorumq(STEADY, cache, {}), seconds)

    results: dict[int, list[SteadyFigures]] = {rate: [] for rate in rates}
    try:
        install(STEADY, cache)
        for rate in rates * rounds:
            results[rate].append(uvloop.run(measure(rate)))
    except (ClusterFailed, OSError) as error:
        raise click.ClickException(str(error)) from error
    for rate, figures in results.items():
        delivered = median(one["delivered_per_s"] for one in figures)
        p99s_ms = [one["p99_ms"] for one in figures]
        click.echo(
            f"{rate:,}/s offered: {delivered:,.0f}/s delivered, {delivered / NODES:,.0f}/s per"
            f" worker, p99 {median(p99s_ms):,.0f} ms (at most {max(p99s_ms):,.0f} ms)"
        )
