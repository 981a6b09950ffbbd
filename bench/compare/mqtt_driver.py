"""Runs the peers of `bench compare mqtt-protocol`. The fixed port assumes a private namespace."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.cluster import MeasuredCluster
from bench.compare.driver import NODES
from bench.compare.install import MOSQUITTO_VERSION, MQTT_PROTOCOL, broker_folder, install_mosquitto
from bench.compare.processes import spawned
from bench.compare.rabbitmq_cluster import (
    MQTT_PORT,
    check_rabbitmq_value,
    rabbitmq_cluster,
    rabbitmq_pids,
)
from bench.mqtt_client import RECEIVE_MAX, MqttClient
from bench.usage import CpuMeter

_MOSQUITTO_PORT = 5040
_QUORUM_MEMBERS = (
    "[length(maps:get(nodes, amqqueue:get_type_state(Q)))"
    " || Q <- rabbit_amqqueue:list(), amqqueue:get_type(Q) =:= rabbit_quorum_queue]"
)


@dataclass
class MqttDriver:
    name: str
    endpoints: Sequence[str]
    cpu: CpuMeter


@asynccontextmanager
async def mqtt_drivers(
    cluster: MeasuredCluster, cache: Path, folder: Path
) -> AsyncIterator[list[MqttDriver]]:
    """Yields the drivers of quorumq, RabbitMQ and Mosquitto."""
    installation = broker_folder(MQTT_PROTOCOL, cache)
    async with (
        rabbitmq_cluster(installation, folder, plugins=["mqtt"]),
        _mosquitto(cache, folder) as mosquitto,
    ):
        endpoints = [f"127.0.0.1:{MQTT_PORT + index}" for index in range(NODES)]
        # A session would silently get a classic queue if the setting had no effect.
        probe = await MqttClient.connect(endpoints[0], "probe", is_persistent=True)
        await probe.subscribe("probe")
        await check_rabbitmq_value(installation, folder, _QUORUM_MEMBERS, f"[{NODES}]")
        await probe.disconnect()
        yield [
            MqttDriver(
                "quorumq", list(cluster.mqtt_endpoints.values()), CpuMeter(cluster.pids.values)
            ),
            MqttDriver("RabbitMQ", endpoints, CpuMeter(rabbitmq_pids(folder).values)),
            mosquitto,
        ]


@asynccontextmanager
async def _mosquitto(cache: Path, folder: Path) -> AsyncIterator[MqttDriver]:
    lines = [
        f"listener {_MOSQUITTO_PORT} 127.0.0.1",
        "allow_anonymous true",
        "user root",  # The namespace has no other user.
        f"max_inflight_messages {RECEIVE_MAX}",
        "max_queued_messages 100000",
        "set_tcp_nodelay true",
    ]
    (config := folder / "mosquitto.conf").write_text("\n".join(lines) + "\n")
    command = [str(install_mosquitto(cache)), "-c", str(config)]
    with spawned(command, folder / "mosquitto.log", {"LANG": "C"}) as server:
        await server.logged(" running")
        yield MqttDriver(
            f"Mosquitto {MOSQUITTO_VERSION}, one node in memory",
            [f"127.0.0.1:{_MOSQUITTO_PORT}"],
            CpuMeter(lambda: [server.process.pid]),
        )
