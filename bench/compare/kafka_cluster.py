"""Runs three Kafka nodes in KRaft mode. The fixed ports assume a private network namespace."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from bench.compare.driver import NODES
from bench.compare.processes import PeerProcess, spawned

_BROKERS = [f"127.0.0.1:{5030 + index}" for index in range(NODES)]
_CONTROLLERS = [f"127.0.0.1:{5040 + index}" for index in range(NODES)]
# These are the heap and collector options of kafka-server-start.sh. Its JMX agent is omitted.
_JVM_OPTIONS = (
    "-Xms1G",
    "-Xmx1G",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
)


@asynccontextmanager
async def kafka_cluster(installation: Path, folder: Path) -> AsyncIterator[str]:
    """Yields the bootstrap servers once all brokers have started."""
    java = ["java", *_JVM_OPTIONS, "-Djava.net.preferIPv4Stack=true", "-cp", f"{installation}/*"]
    configs = [_configure(folder, index) for index in range(NODES)]
    with ExitStack() as stack:

        def run_on_each_node(*arguments: str) -> list[PeerProcess]:
            return [
                stack.enter_context(
                    spawned([*java, *arguments, str(config)], config.with_suffix(".log"), {})
                )
                for config in configs
            ]

        for tool in run_on_each_node("kafka.tools.StorageTool", "format", "-t", "bench", "-c"):
            await tool.logged("Formatting ")
            tool.process.wait()
        for node in run_on_each_node("kafka.Kafka"):
            await node.logged("Kafka Server started")
        yield ",".join(_BROKERS)


def _configure(folder: Path, index: int) -> Path:
    settings = {
        "node.id": index,
        "process.roles": "broker,controller",
        "listeners": f"PLAINTEXT://{_BROKERS[index]},CONTROLLER://{_CONTROLLERS[index]}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": ",".join(f"{i}@{at}" for i, at in enumerate(_CONTROLLERS)),
        "auto.create.topics.enable": "false",
        "log.dirs": folder / f"data-{index}",
        # Otherwise a deleted topic's pages are written back during a later measurement.
        "log.segment.delete.delay.ms": 100,
    }
    path = folder / f"kafka-{index}.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    return path
