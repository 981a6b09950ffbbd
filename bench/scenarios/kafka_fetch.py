"""Measures one confluent-kafka consumer that reads a stored backlog once."""

from __future__ import annotations

from bench.compare.kafka_driver import KafkaDriver
from bench.compare.listener_nodes import ListenerNodes
from bench.compare.workloads import backlog
from bench.setup import Result, Setup

RECORDS = 3_000_000


async def run(setup: Setup) -> Result:
    driver = KafkaDriver(ListenerNodes(setup.cluster), fsync=None)
    records = round(RECORDS * setup.scale)
    async with backlog(driver, records) as topic, setup.measured() as usage:
        rate = await driver.fetch_rate(topic, records)
    return Result(records / rate, {"records_per_s": round(rate), **usage}, {"records": records})
