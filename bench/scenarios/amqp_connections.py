"""Measures the memory of a node that serves 1,000 AMQP connections with a consumer each."""

from __future__ import annotations

from time import perf_counter

from bench.amqp_load import amqp_driver
from bench.compare.amqp_workloads import CONNECTIONS, hold_connections
from bench.setup import Result, Setup


async def run(setup: Setup) -> Result:
    driver = amqp_driver(setup)
    connections = max(1, round(CONNECTIONS * setup.scale))
    idle_mb, began = driver.peak_rss_mb, perf_counter()
    async with setup.measured() as usage:
        await hold_connections(driver, connections)
    memory = {"rss_mb": round(driver.peak_rss_mb, 1), "idle_rss_mb": round(idle_mb, 1)}
    return Result(perf_counter() - began, usage | memory, {"connections": connections})
