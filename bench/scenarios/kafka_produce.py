"""Measures one confluent-kafka producer, with the bulk workload of `bench compare`."""

from __future__ import annotations

from bench.compare.kafka_driver import KafkaDriver
from bench.compare.listener_nodes import ListenerNodes
from bench.compare.workloads import BulkProduce
from bench.setup import Result, Setup


async def run(setup: Setup) -> Result:
    driver = KafkaDriver(ListenerNodes(setup.cluster), fsync=None)
    workload = BulkProduce()
    await workload.measure(driver, setup.warmup_s)
    async with workload.prepared(driver) as publisher, setup.measured() as usage:
        rate = await workload.produce_rate(driver, publisher, setup.seconds)
    return Result(setup.seconds, {"records_per_s": round(rate), **usage})
