"""Runs one Apache Kafka broker on loopback, as the reference for the parity tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from bench.compare.install import broker_folder, install
from bench.compare.processes import spawned
from node.local_node import free_ports
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE


@asynccontextmanager
async def apache_kafka(
    folder: Path, ports: Sequence[int] = (), more: Mapping[str, object] | None = None
) -> AsyncIterator[str]:
    """Yields the broker's address, and kills it at the end. It starts again from the same folder
    and two ports. The first use installs Kafka with Maven."""
    install("kafka", CACHE)
    broker, controller = (f"127.0.0.1:{port}" for port in ports or free_ports(2))
    settings = {
        "node.id": 1,
        "process.roles": "broker,controller",
        "listeners": f"PLAINTEXT://{broker},CONTROLLER://{controller}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{controller}",
        "log.dirs": folder / "data",
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        "group.initial.rebalance.delay.ms": 0,
        "share.coordinator.state.topic.replication.factor": 1,
        "share.coordinator.state.topic.min.isr": 1,
        "share.coordinator.state.topic.num.partitions": 1,
        "group.share.min.record.lock.duration.ms": 1_000,
        # Otherwise the answer to a heartbeat would depend on when the assignor last ran.
        "group.consumer.assignment.interval.ms": 0,
        "group.consumer.assignor.offload.enable": "false",
        "log.cleaner.dedupe.buffer.size": 2**21,
        **(more or {}),
    }
    config = folder / "kafka.properties"
    config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    java = [*JAVA, "-Djava.net.preferIPv4Stack=true", "-cp", f"{broker_folder('kafka', CACHE)}/*"]
    formatter = [*java, "kafka.tools.StorageTool", "format", "-t", "parity", "-c", str(config)]
    if not (folder / "data").exists():
        with spawned(formatter, folder / "format.log", {}) as tool:
            await tool.logged("Formatting ")
            tool.process.wait()
    with spawned([*java, "kafka.Kafka", str(config)], folder / "kafka.log", {}) as server:
        await server.logged("Kafka Server started")
        yield broker
