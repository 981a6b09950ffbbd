"""Measures the time from a leader's SIGKILL until confluent-kafka has a new record acknowledged."""

from __future__ import annotations

from time import perf_counter

from bench.compare.kafka_driver import KafkaDriver
from bench.compare.listener_nodes import ListenerNodes
from bench.compare.workloads import LeaderKill
from bench.latencies import Latencies
from bench.setup import Result, Setup

KILLS = 10


async def run(setup: Setup) -> Result:
    driver = KafkaDriver(ListenerNodes(setup.cluster), fsync=None)
    kills, latencies, began = setup.kills or KILLS, Latencies(), perf_counter()
    for _ in range(kills):
        latencies.add(await LeaderKill().measure(driver, setup.seconds) / 1000)
    return Result(perf_counter() - began, latencies.figures(), {"kills": kills})
