"""Alternates the load between quorumq and a peer."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from bench.cluster import ClusterFailed
from bench.compare.activemq_driver import JmsDriver
from bench.compare.activemq_workloads import activemq_workloads
from bench.compare.amqp_driver import AmqpDriver
from bench.compare.amqp_workloads import (
    CONNECTIONS,
    AmqpLeaderKill,
    amqp_workloads,
    hold_connections,
)
from bench.compare.brokers import compared_drivers
from bench.compare.driver import KafkaProtocolDriver, NamedDriver
from bench.compare.install import (
    ACTIVEMQ_PROTOCOL,
    AMQP_PROTOCOL,
    KAFKA_PROTOCOL,
    KAFKA_STEADY,
    MIRROR_MAKER,
    MQTT_PATTERNS,
    MQTT_PROTOCOL,
    PATTERNS,
    PEERS,
    REDIS_PROTOCOL,
    SAME_CLIENT,
    STEADY,
    STEADY_COMPARISONS,
)
from bench.compare.mqtt_workloads import mqtt_workloads
from bench.compare.patterns.catalog import PATTERN_WORKLOADS
from bench.compare.processes import cancel_on_termination
from bench.compare.redis_workloads import redis_workloads
from bench.compare.report import ComparisonRow
from bench.compare.steady_traffic import SteadyFigures
from bench.compare.steady_workloads import SteadyWorkload, kafka_steady_workloads, steady_workloads
from bench.compare.targets import speed_target
from bench.compare.workloads import ComparedWorkload, HasOwnClient, LeaderKill, workloads_for


@dataclass(frozen=True)
class Schedule:
    """A workload gets `rounds` measurements, and up to `rounds_max` while a row is undecided."""

    rounds: int
    rounds_max: int
    seconds: float
    warmup_s: float
    checkout: Path | None = None  # another version of quorumq, which replaces the peer


@dataclass
class ComparisonProgress:
    """Collects results as they become known, so that a later failure does not lose them."""

    rows: list[ComparisonRow] = field(default_factory=list)
    peaks_mb: dict[str, float] = field(default_factory=dict)  # of a node, by driver name


class KafkaBacklog:
    """Implements ComparedWorkload. Its code is imported late, like the drivers."""

    name, title, unit = "backlog", "Copy a backlog of 100 B records out of Kafka", "records/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        from bench.compare.kafka_copy import copy_rate

        return await copy_rate(driver, seconds)


def _copy_workloads() -> list[ComparedWorkload]:
    return [KafkaBacklog()]


def selected_workloads(peer: str, names: Sequence[str]) -> list[ComparedWorkload]:
    """Returns the peer's workloads that have these names, or all of them without names."""
    special = {
        STEADY: steady_workloads,
        KAFKA_STEADY: kafka_steady_workloads,
        AMQP_PROTOCOL: amqp_workloads,
        REDIS_PROTOCOL: redis_workloads,
        ACTIVEMQ_PROTOCOL: activemq_workloads,
        MQTT_PROTOCOL: mqtt_workloads,
        MIRROR_MAKER: _copy_workloads,
        **PATTERN_WORKLOADS,
    }
    workloads = special[peer]() if peer in special else workloads_for(peer)
    return [workload for workload in workloads if not names or workload.name in names]


async def compare_with(
    peer: str, cache: Path, names: Sequence[str], schedule: Schedule, progress: ComparisonProgress
) -> None:
    """Measures the named workloads of an installed peer, or all of them. A run of all also records
    the peak memory, for the drivers that know it."""
    cancel_on_termination()
    has_peaks = not names and peer in (KAFKA_PROTOCOL, AMQP_PROTOCOL, ACTIVEMQ_PROTOCOL)
    async with compared_drivers(peer, cache, schedule.checkout) as drivers:
        for workload in selected_workloads(peer, names):
            # The kills would reset the peaks, and the queues of the next workload would set them.
            if has_peaks and isinstance(workload, AmqpLeaderKill):
                progress.peaks_mb = {one.name: await _peak_memory_mb(one) for one in drivers}
            if isinstance(workload, SteadyWorkload):
                workload.warmup_s = schedule.warmup_s
            elif schedule.warmup_s and not isinstance(workload, LeaderKill):
                for driver in drivers:
                    await _measure(workload, driver, schedule.warmup_s, "warm-up")
            progress.rows += await alternate(peer, workload, drivers, schedule)
        if has_peaks and not progress.peaks_mb:
            progress.peaks_mb = {one.name: await _peak_memory_mb(one) for one in drivers}


async def _peak_memory_mb(driver: NamedDriver) -> float:
    """Returns the peak of the whole run, which except for Kafka ends with many open connections."""
    if isinstance(driver, KafkaProtocolDriver):
        return driver.nodes.peak_rss_mb
    if isinstance(driver, JmsDriver):
        async with driver.queue() as queue:
            await queue.run("hold", CONNECTIONS)
    else:
        assert isinstance(driver, AmqpDriver)
        await hold_connections(driver)
    return driver.peak_rss_mb


@dataclass(frozen=True)
class _Sample:
    figure: float
    cpu_us: float | None
    steady: SteadyFigures | None = None


async def alternate(
    peer: str, workload: ComparedWorkload, drivers: Sequence[NamedDriver], schedule: Schedule
) -> list[ComparisonRow]:
    """Compares the first driver with each other. Their order alternates to cancel drift."""
    samples: dict[str, list[_Sample]] = {driver.name: [] for driver in drivers}
    target = None if schedule.checkout else speed_target(peer, workload.name)
    order = list(drivers)
    for number in range(1, schedule.rounds_max + 1):
        for driver in order:
            sample = await _measure(workload, driver, schedule.seconds, f"round {number}")
            samples[driver.name].append(sample)
        order.reverse()
        rows = _rows(peer, workload, samples, target)
        if number >= schedule.rounds and all(row.is_decided for row in rows):
            break
    return rows


def _rows(
    peer: str, workload: ComparedWorkload, samples: dict[str, list[_Sample]], target: float | None
) -> list[ComparisonRow]:
    (_, ours), *others = samples.items()
    rows = []
    for name, theirs in others:
        row = ComparisonRow(
            workload.title,
            workload.unit,
            name,
            ours=[sample.figure for sample in ours],
            theirs=[sample.figure for sample in theirs],
            target=target,
            our_cpu_us=[sample.cpu_us for sample in ours if sample.cpu_us is not None],
            their_cpu_us=[sample.cpu_us for sample in theirs if sample.cpu_us is not None],
            our_steady=[sample.steady for sample in ours if sample.steady],
            their_steady=[sample.steady for sample in theirs if sample.steady],
            client=_client(peer, workload),
        )
        rows.append(row)
        if peer in (MQTT_PROTOCOL, MQTT_PATTERNS):
            target = None  # Mosquitto has no replica.
    return rows


def _client(peer: str, workload: ComparedWorkload) -> str:
    """Names the client of both brokers, or else quorumq's and then the peer's."""
    if isinstance(workload, HasOwnClient):
        return workload.client
    if peer in SAME_CLIENT + STEADY_COMPARISONS + PATTERNS:
        return PEERS[peer].client
    if peer in ("rabbitmq", "kafka"):
        return f"quorumq's; {PEERS[peer].client}"
    return ""


async def _measure(
    workload: ComparedWorkload, driver: NamedDriver, seconds: float, phase: str
) -> _Sample:
    label = f"{workload.title}: {phase}: {driver.name}"
    try:
        async with asyncio.timeout(300 + 30 * seconds):
            result = await workload.measure(driver, seconds)
    except TimeoutError:
        raise ClusterFailed(f"{label}: timed out") from None
    cpu_us = driver.cpu.take_us_per_message()
    if isinstance(result, dict):
        sample = _Sample(result["delivered_per_s"], cpu_us, result)
    else:
        sample = _Sample(result, cpu_us)
    print(f"{label}: {sample.figure:,.2f} {workload.unit}", file=sys.stderr)
    return sample
