"""Runs the Go client of `bench compare amqp-protocol` against quorumq alone."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from time import perf_counter

from bench.compare.amqp_driver import AmqpDriver, ClientReport, QuorumqAmqpNodes
from bench.compare.amqp_workloads import AmqpDrain, filled_queue
from bench.compare.install import build_amqp_client
from bench.setup import Result, Setup
from bench.usage import CLIENT, cpu_s

_CACHE = Path(__file__).parent.parent / ".cache" / "bench"
_WARM_UP_S_MIN = 0.1


def amqp_driver(setup: Setup) -> AmqpDriver:
    return AmqpDriver(build_amqp_client(_CACHE), QuorumqAmqpNodes(setup.cluster))


async def measured_run(
    setup: Setup, run: Callable[[], Awaitable[ClientReport]], messages: int | None = None
) -> Result:
    """Reports the rate, and each process's CPU time per message. `messages` is the number that the
    client handles, if it times only some of them."""
    pids = setup.cluster.pids
    async with setup.measured() as usage:
        began, before = perf_counter(), {i: cpu_s(pid) for i, pid in pids.items()}
        report = await run()
        used = {f"node-{i}": cpu_s(pid) - before[i] for i, pid in pids.items()}
        client_percent = round(100 * report.cpu_s / (perf_counter() - began), 1)
    # The meter takes this process for the client, and the Go program for an unrelated one.
    usage["processes"][CLIENT] = {"cpu_percent": client_percent}
    usage["others_cpu_percent"] = round(max(0, usage["others_cpu_percent"] - client_percent), 1)
    for name, seconds in (used | {CLIENT: report.cpu_s}).items():
        per_record = 1e6 * seconds / (messages or report.messages)
        usage["processes"][name]["cpu_us_per_record"] = round(per_record, 1)
    return Result(report.seconds, {"records_per_s": round(report.rate), **usage})


async def measured_drain(setup: Setup, workload: AmqpDrain) -> Result:
    """Drains a backlog that is sized from the rate of the warm-up."""
    driver = amqp_driver(setup)
    rate = await workload.measure(driver, max(setup.warmup_s, _WARM_UP_S_MIN))
    jobs = workload.backlog_for(rate, setup.seconds)
    async with filled_queue(driver, jobs) as queue:
        return await measured_run(setup, lambda: workload.consume(queue, jobs), jobs)
