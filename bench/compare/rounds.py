"""Starts quorumq beside a peer and alternates the load between them."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.cluster import ClusterFailed, LaunchedCluster
from bench.compare.activemq_driver import JmsDriver, jms_drivers
from bench.compare.activemq_workloads import activemq_workloads
from bench.compare.amqp_driver import AmqpDriver, AmqpNodes, QuorumqAmqpNodes, RabbitmqAmqpNodes
from bench.compare.amqp_workloads import CONNECTIONS, amqp_workloads, hold_connections
from bench.compare.creation import Creation
from bench.compare.driver import NODES, KafkaProtocolDriver, NamedDriver
from bench.compare.floor_driver import floor_cluster
from bench.compare.install import (
    ACTIVEMQ_PROTOCOL,
    AMQP_PROTOCOL,
    FLOOR,
    KAFKA_PROTOCOL,
    MIRROR_MAKER,
    MQTT_PROTOCOL,
    REDIS_PROTOCOL,
    SAME_CLIENT,
    amqp_client_program,
    broker_folder,
    client_folder,
    mirror_maker_folder,
)
from bench.compare.kafka_cluster import kafka_cluster
from bench.compare.listener_nodes import ListenerNodes
from bench.compare.mqtt_driver import mqtt_drivers
from bench.compare.mqtt_workloads import mqtt_workloads
from bench.compare.native_driver import QuorumqDriver
from bench.compare.rabbitmq_cluster import rabbitmq_cluster, rabbitmq_pids
from bench.compare.redis_driver import ListenerDriver, replicated_redis
from bench.compare.redis_workloads import redis_workloads
from bench.compare.report import ComparisonRow
from bench.compare.targets import RELATIVE_SPEEDS_MIN
from bench.compare.workloads import ComparedWorkload, LeaderKill, workloads_for
from bench.usage import CpuMeter


@dataclass(frozen=True)
class Schedule:
    """A workload gets `rounds` measurements, and up to `rounds_max` while a row is undecided."""

    rounds: int
    rounds_max: int
    seconds: float
    warmup_s: float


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
        AMQP_PROTOCOL: amqp_workloads,
        REDIS_PROTOCOL: redis_workloads,
        ACTIVEMQ_PROTOCOL: activemq_workloads,
        MQTT_PROTOCOL: mqtt_workloads,
        MIRROR_MAKER: _copy_workloads,
    }
    workloads = special[peer]() if peer in special else workloads_for(peer)
    return [workload for workload in workloads if not names or workload.name in names]


async def compare_with(
    peer: str, cache: Path, names: Sequence[str], schedule: Schedule
) -> tuple[list[ComparisonRow], dict[str, float]]:
    """Measures the named workloads of an installed peer, or all of them. A run of all also returns
    the peak memory of a node in MB by driver name, for the drivers that know it."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGHUP):  # Cancellation stops the nodes.
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    rows, peaks_mb = [], dict[str, float]()
    has_peaks = not names and peer in (KAFKA_PROTOCOL, AMQP_PROTOCOL, ACTIVEMQ_PROTOCOL)
    async with _drivers(peer, cache) as drivers:
        for workload in selected_workloads(peer, names):
            if has_peaks and isinstance(workload, Creation):  # Its queues would set the peaks.
                peaks_mb = {driver.name: await _peak_memory_mb(driver) for driver in drivers}
            if schedule.warmup_s and not isinstance(workload, LeaderKill):
                for driver in drivers:
                    await _measure(workload, driver, schedule.warmup_s, "warm-up")
            rows += await alternate(peer, workload, drivers, schedule)
        if peaks_mb or not has_peaks:
            return rows, peaks_mb
        return rows, {driver.name: await _peak_memory_mb(driver) for driver in drivers}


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


async def alternate(
    peer: str, workload: ComparedWorkload, drivers: Sequence[NamedDriver], schedule: Schedule
) -> list[ComparisonRow]:
    """Compares the first driver with each other. Their order alternates to cancel drift."""
    samples: dict[str, list[_Sample]] = {driver.name: [] for driver in drivers}
    order = list(drivers)
    for number in range(1, schedule.rounds_max + 1):
        for driver in order:
            sample = await _measure(workload, driver, schedule.seconds, f"round {number}")
            samples[driver.name].append(sample)
        order.reverse()
        rows = _rows(peer, workload, samples)
        if number >= schedule.rounds and all(row.is_decided for row in rows):
            break
    return rows


def _rows(
    peer: str, workload: ComparedWorkload, samples: dict[str, list[_Sample]]
) -> list[ComparisonRow]:
    (_, ours), *others = samples.items()
    target = RELATIVE_SPEEDS_MIN.get(peer, {}).get(workload.name)
    rows = []
    for name, theirs in others:
        row = ComparisonRow(
            workload.title,
            workload.unit,
            f"{name}, same client" if peer in SAME_CLIENT else name,
            ours=[sample.figure for sample in ours],
            theirs=[sample.figure for sample in theirs],
            target=target,
            our_cpu_us=[sample.cpu_us for sample in ours if sample.cpu_us is not None],
            their_cpu_us=[sample.cpu_us for sample in theirs if sample.cpu_us is not None],
        )
        rows.append(row)
        if peer == MQTT_PROTOCOL:
            target = None  # Mosquitto has no replica.
    return rows


async def _measure(
    workload: ComparedWorkload, driver: NamedDriver, seconds: float, phase: str
) -> _Sample:
    label = f"{workload.title}: {phase}: {driver.name}"
    try:
        async with asyncio.timeout(120 + 30 * seconds):
            figure = await workload.measure(driver, seconds)
    except TimeoutError:
        raise ClusterFailed(f"{label}: timed out") from None
    print(f"{label}: {figure:,.2f} {workload.unit}", file=sys.stderr)
    return _Sample(figure, driver.cpu.take_us_per_message())


@asynccontextmanager
async def _drivers(peer: str, cache: Path) -> AsyncIterator[list[NamedDriver]]:
    """Starts both clusters and yields their drivers, quorumq's first."""
    is_kafka, is_amqp, is_redis, is_activemq, is_mqtt = (peer == name for name in SAME_CLIENT)
    async with LaunchedCluster(
        nodes=NODES,
        kafka=is_kafka,
        amqp=is_amqp,
        redis=is_redis,
        activemq=is_activemq,
        mqtt=is_mqtt,
    ) as cluster:
        native = QuorumqDriver(cluster)
        with TemporaryDirectory(prefix=f"bench-{peer}-") as folder:
            if peer == FLOOR:
                async with floor_cluster(Path(folder)) as floor:
                    yield [QuorumqDriver(cluster, subscribed=False), floor]
                return
            if is_redis:
                async with replicated_redis(cache, Path(folder)) as redis:
                    yield [ListenerDriver(cluster), redis]
                return
            if is_activemq:
                async with jms_drivers(cluster, cache, Path(folder)) as drivers:
                    yield [*drivers]
                return
            if is_mqtt:
                async with mqtt_drivers(cluster, cache, Path(folder)) as brokers:
                    yield [*brokers]
                return
            # The drivers are imported late, so that they use the client libraries in the cache.
            sys.path.insert(0, str(client_folder(peer, cache)))
            installation = broker_folder(peer, cache)
            if is_amqp:
                async with rabbitmq_cluster(installation, Path(folder)) as port:
                    theirs = RabbitmqAmqpNodes(port, rabbitmq_pids(Path(folder)))
                    program = amqp_client_program(cache)
                    both: list[AmqpNodes] = [QuorumqAmqpNodes(cluster), theirs]
                    yield [AmqpDriver(program, nodes) for nodes in both]
                return
            if peer == "rabbitmq":
                from bench.compare.rabbitmq_driver import RabbitmqDriver

                async with rabbitmq_cluster(installation, Path(folder)) as port:
                    cpu = CpuMeter(rabbitmq_pids(Path(folder)).values)
                    yield [native, RabbitmqDriver(port, cpu)]
                return
            from bench.compare.kafka_copy import Mirror, MirrorMaker
            from bench.compare.kafka_driver import KafkaDriver

            async with kafka_cluster(installation, Path(folder)) as kafka:
                durable = KafkaDriver(kafka, fsync=True)
                if peer == MIRROR_MAKER:
                    jars, source = mirror_maker_folder(cache), kafka.bootstrap
                    ours = Mirror("quorumq", source, cluster.servers)
                    yield [ours, MirrorMaker("MirrorMaker 2", source, jars, Path(folder))]
                elif peer == KAFKA_PROTOCOL:
                    yield [KafkaDriver(ListenerNodes(cluster), fsync=None), durable]
                else:
                    yield [native, KafkaDriver(kafka, fsync=False), durable]
