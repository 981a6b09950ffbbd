"""Measures 16 AMQP consumers that drain a backlog with a prefetch count of 1."""

from __future__ import annotations

from bench.amqp_load import measured_drain
from bench.compare.amqp_workloads import sixteen_workers
from bench.setup import Result, Setup


async def run(setup: Setup) -> Result:
    return await measured_drain(setup, sixteen_workers())
