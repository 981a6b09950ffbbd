"""Measures one AMQP consumer that drains a backlog with a prefetch count of 100."""

from __future__ import annotations

from bench.amqp_load import measured_drain
from bench.compare.amqp_workloads import one_consumer
from bench.setup import Result, Setup


async def run(setup: Setup) -> Result:
    return await measured_drain(setup, one_consumer())
