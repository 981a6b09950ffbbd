"""Runs MQTT publishers, persistent subscribers, and rivals for one client id."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

from jepsen.clients.mqtt import PORT, MqttLink
from jepsen.clients.mqtt_devices import MqttDevices
from jepsen.cluster import TestedCluster
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.security import USER
from jepsen.workloads.grouped_copies import FOUNDERS, until_copies_are_grouped
from jepsen.workloads.workload import Workload, WorkloadOptions

LIFE_S = 6.0  # of a connection
LOOK_S = 0.1
# Five publishers send batches of 6.5 messages on average, and each message has four copies.
COPIES_PER_ROUND = 130


class MqttWorkload(Workload):
    """Is the MqttSurroundings of its devices. The rate counts the copies of messages."""

    actions = ("admin",)
    client = "MQTT 3.1.1 and 5.0"

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        pause_s = COPIES_PER_ROUND / options.rate
        self._devices = MqttDevices(self, random, life_s=LIFE_S, pause_s=pause_s)
        self.login: dict[str, Any] = {}
        for node_id, node in cluster.nodes.items():
            node.settings["mqtt_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        if (token := self.cluster.access.token) is not None:
            self.login = {"user": USER, "password": token}
        await self._devices.set_up(bystanders=FOUNDERS)

    async def run(self) -> None:
        await self._devices.run()

    async def wait_until_working(self) -> None:
        """Leases keep devices out for seconds after each fault, so a short run achieves little."""
        while any(self._devices.checker.untested()):  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
        await until_copies_are_grouped(self.cluster)

    async def finish(self) -> None:
        await self._devices.drain()

    @property
    def is_running(self) -> bool:
        return not self.stopping

    async def open(self, link: MqttLink) -> None:
        host = address_of(self.random.choice(list(self.cluster.nodes)))
        link.socket, _ = await asyncio.get_running_loop().create_connection(
            lambda: link, host, PORT, ssl=self.cluster.access.http_context
        )

    def new_process(self) -> int:
        return self.recorder.new_process()

    def write(self, process: int, kind: str, function: str, value: Any, error: str) -> None:
        self.recorder.write(process, kind, function, value, error)
