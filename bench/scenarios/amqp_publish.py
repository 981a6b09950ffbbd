"""Measures one AMQP publisher with confirms, as in `bench compare amqp-protocol`."""

from __future__ import annotations

from bench.amqp_load import amqp_driver, measured_run
from bench.compare.amqp_workloads import UNCONFIRMED_MAX, BulkPublish
from bench.setup import Result, Setup


async def run(setup: Setup) -> Result:
    driver = amqp_driver(setup)
    await BulkPublish().measure(driver, setup.warmup_s)
    async with driver.queue() as queue:
        return await measured_run(
            setup, lambda: queue.run("publish", seconds=setup.seconds, window=UNCONFIRMED_MAX)
        )
