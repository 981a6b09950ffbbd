"""The cluster and the nodes that the fixture `quorumq_cluster` gives to a test."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from quorumq import blocking
from quorumq.channel_security import ChannelSecurity
from quorumq.client import Connecting, Plugins, connect_with
from quorumq.security_options import ConnectOptions, FilePath
from quorumq.testing.launcher import Launcher, apply_definitions

_READY_TIMEOUT_S = 30.0
_CONNECT_TIMEOUT_S = 10.0


class Node:
    """One node of a `Cluster`. An address is empty unless its protocol is enabled."""

    def __init__(self, launcher: Launcher, node_id: int, status: Mapping[str, str]) -> None:
        self._launcher = launcher
        self.node_id = node_id
        self.data_dir = Path(status["data_dir"])
        self.log_path = Path(status["log"])
        self.client_endpoint = status["client_endpoint"]
        self.metrics_endpoint = status["metrics_endpoint"]
        self.http_url = status["http_url"]
        self.sqs_url = status["sqs_url"]
        self.kafka_endpoint = status["kafka_endpoint"]
        self.amqp_endpoint = status["amqp_endpoint"]
        self.amqp_url = status["amqp_url"]
        self.redis_endpoint = status["redis_endpoint"]
        self.redis_url = status["redis_url"]
        self.openwire_endpoint = status["openwire_endpoint"]
        self.openwire_url = status["openwire_url"]
        self.stomp_endpoint = status["stomp_endpoint"]
        self.stomp_url = status["stomp_url"]
        self.stomp_websocket_url = status["stomp_websocket_url"]
        self.mqtt_endpoint = status["mqtt_endpoint"]
        self.mqtt_url = status["mqtt_url"]
        self.mqtt_websocket_url = status["mqtt_websocket_url"]

    @property
    def is_running(self) -> bool:
        """Whether the node's process exists. It may be paused."""
        return bool(self._status()["running"])

    @property
    def pid(self) -> int:
        """The process id of the current or the last run."""
        return int(self._status()["pid"])

    def _status(self) -> Any:
        return self._launcher.submit("status").result()["nodes"][str(self.node_id)]


class Cluster:
    """Real nodes on loopback, which a test can kill, pause and restart.

        async def test_failover(quorumq_cluster):
            async with quorumq_cluster.connect() as client:
                quorumq_cluster.kill(1)
                await client.admin.create_topic("orders")
                await quorumq_cluster.restart(1)

    Methods run one at a time, and raise `ClusterError` if they fail.

    Attributes:
        nodes: The nodes by their ids, which start at 1.
        servers: The addresses for `quorumq.connect` and `--server`.
        client_options: The arguments with which `quorumq.connect` authenticates as root.
        client_environment: `client_options` as environment variables.
        kafka_bootstrap: The value of `bootstrap.servers` for Kafka clients.
        jms_url: The failover URL for ActiveMQ's JMS client.
        base_dir: The folder with the data and the logs.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._launcher = Launcher(options)
        self._read_layout()

    def _read_layout(self) -> None:
        status = self._launcher.submit("status").result()
        self.nodes = {
            int(node_id): Node(self._launcher, int(node_id), node_status)
            for node_id, node_status in status["nodes"].items()
        }
        self.servers: str = status["servers"]
        self.client_options: dict[str, Any] = status["client_options"]
        self.client_environment: dict[str, str] = status["client_environment"]
        self.kafka_bootstrap: str = status["kafka_bootstrap"]
        self.jms_url: str = status["jms_url"]
        self.base_dir = Path(status["base_dir"])

    @property
    def running(self) -> list[int]:
        """The ids of the running nodes, including paused ones."""
        return [node_id for node_id, node in self.nodes.items() if node.is_running]

    def connect(self, **plugins: Any) -> Connecting:
        """Works like `quorumq.connect`, and authenticates as root on a secure cluster.

        It ignores the QUORUMQ_* variables, which may describe another cluster. The options are
        `codec`, `tracer_provider` and `meter_provider`.
        """
        return connect_with(
            self.servers.split(","),
            self._security(),
            timeout_s=_CONNECT_TIMEOUT_S,
            plugins=Plugins.of(**plugins),
        )

    def connect_blocking(self, **plugins: Any) -> blocking.BlockingClient:
        """Works like `connect`, but returns a blocking client."""
        endpoints = self.servers.split(",")
        return blocking._open(
            endpoints, self._security(), _CONNECT_TIMEOUT_S, Plugins.of(**plugins)
        )

    def _security(self) -> ChannelSecurity:
        return ChannelSecurity(ConnectOptions(**self.client_options))

    def apply_definitions(self, file: FilePath) -> None:
        """Runs `quorumq definitions apply`."""
        apply_definitions(Path(file), self.servers, self.client_environment)

    def issue_client_certificate(self, name: str) -> tuple[Path, Path]:
        """Returns the paths of a certificate and a key that authenticate as the user `name`."""
        certificate, key = self._call("issue_client_certificate", name=name)
        return Path(certificate), Path(key)

    def kill(self, node_id: int) -> None:
        """Sends SIGKILL, and waits until the process is gone."""
        self._call("kill", node_id=node_id)

    def kill_worker(self, node_id: int, worker: int) -> None:
        """Kills one worker process of a node, which starts it again."""
        self._call("kill_worker", node_id=node_id, worker=worker)

    def pause(self, node_id: int) -> None:
        """Sends SIGSTOP, so that the node keeps its connections but answers nothing."""
        self._call("pause", node_id=node_id)

    def resume(self, node_id: int) -> None:
        """Lets a paused node continue."""
        self._call("resume", node_id=node_id)

    def wipe(self, node_id: int) -> None:
        """Deletes the data of a stopped node."""
        self._call("wipe", node_id=node_id)

    def remove(self, node_id: int) -> None:
        """Kills a node, deletes its data and forgets it, without informing the other nodes."""
        self._call("remove", node_id=node_id)
        self._read_layout()

    async def add_node(self) -> int:
        """Starts one more node, and returns its id when it is ready."""
        node_id: int = await self._call_async("add_node")
        self._read_layout()
        return node_id

    async def start(self, *, timeout_s: float = _READY_TIMEOUT_S) -> None:
        """Starts the stopped nodes, and waits until all nodes are ready."""
        await self._call_async("start", timeout_s=timeout_s)

    async def restart(
        self, node_id: int, *, wait: bool = True, timeout_s: float = _READY_TIMEOUT_S
    ) -> None:
        """Starts a stopped node. With `wait`, returns when it is ready, which needs a majority."""
        await self._call_async("restart", node_id=node_id, wait=wait, timeout_s=timeout_s)

    async def wait_ready(
        self, node_ids: Iterable[int] | None = None, *, timeout_s: float = _READY_TIMEOUT_S
    ) -> None:
        """Waits until these nodes, or all running ones, are ready."""
        listed = None if node_ids is None else list(node_ids)
        await self._call_async("wait_ready", node_ids=listed, timeout_s=timeout_s)

    async def stop_node(self, node_id: int) -> int:
        """Shuts a node down with SIGTERM, and returns its exit code."""
        return int(await self._call_async("stop_node", node_id=node_id))

    async def stop(self) -> dict[int, int]:
        """Shuts all nodes down, and returns their exit codes by node id."""
        codes = await self._call_async("stop")
        return {int(node_id): code for node_id, code in codes.items()}

    async def close(self) -> None:
        """Kills the nodes and deletes their temporary folder. The fixture calls this."""
        await asyncio.to_thread(self._launcher.close)

    def _call(self, method: str, **arguments: object) -> Any:
        reply = self._launcher.submit(f"call {method} {json.dumps(arguments)}").result()
        return reply["result"]

    async def _call_async(self, method: str, **arguments: object) -> Any:
        return await asyncio.to_thread(self._call, method, **arguments)
