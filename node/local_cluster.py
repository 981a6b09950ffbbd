"""A cluster of real node processes on this machine, for the demo, the tests and for trying out.

    async with LocalCluster() as cluster:          # three nodes in a temporary folder
        client = await connect(cluster.servers)
        cluster.kill(2)
        await cluster.restart(2)

Processes end with the one that started them, even when that is killed: each node asks the kernel
for it (see `quorumq serve`). Start a cluster from a thread that lives as long as the cluster, then.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from node.base.config import ACTIVEMQ_LISTENERS, MQTT_LISTENERS, variable_of
from node.base.cpus import usable_cpus
from node.base.encryption.key_file import create_key_file
from node.base.tls.directory import LOOPBACK_HOSTS, TlsDirectory
from node.local_node import LocalNode, NodeEnded, failover_url, free_ports, is_free

READY_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 20.0
_PORTS_FILE = "ports"


class LocalCluster:
    """Node ids are 1, 2, 3, ... `settings` are those of node/base/config for all nodes. Without
    `base_dir` everything is in a temporary folder that is deleted at the end; a folder that is
    given is kept. Not safe for use from several tasks at once.

    With `secure`, the nodes require TLS and authentication. Connect with `client_options`. With
    `http`, each node serves the HTTP API and the console at its `http_url`. With `sqs`, each node
    serves the Amazon SQS API at its `sqs_url`. With `kafka`, Kafka clients connect to
    `kafka_bootstrap`. With `amqp`, each node serves AMQP at its `amqp_url`. With `redis`,
    each node serves Redis Streams at its `redis_url`. With `activemq`, each node serves its
    `openwire_url`, `stomp_endpoint` and `stomp_websocket_url`, and JMS clients connect to
    `jms_url`. With `mqtt`, each node serves its `mqtt_url` and `mqtt_websocket_url`. Each node runs
    `workers` worker processes. With `encrypted`, the nodes encrypt their data with the keys in
    `key_file`."""

    def __init__(
        self,
        nodes: int = 3,
        *,
        base_dir: Path | None = None,
        settings: Mapping[str, object] | None = None,
        environment: Mapping[str, str] | None = None,
        secure: bool = False,
        http: bool = False,
        sqs: bool = False,
        kafka: bool = False,
        amqp: bool = False,
        redis: bool = False,
        activemq: bool = False,
        mqtt: bool = False,
        workers: int = 1,
        encrypted: bool = False,
    ) -> None:
        # Set it before the end to look at what a temporary cluster left behind.
        self.keep_files = base_dir is not None or bool(os.environ.get("QUORUMQ_KEEP_FILES"))
        self.base_dir = base_dir or Path(tempfile.mkdtemp(prefix="quorumq-"))
        self.base_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._settings = dict(settings or {})
        if workers != 1:
            self._settings["workers"] = workers
        self.key_file = self.base_dir.absolute() / "encryption.key"
        if encrypted:
            if not self.key_file.exists():
                create_key_file(self.key_file)
            self._settings["encryption_key_file"] = self.key_file
        given = str(self._settings.get("workers", 1))
        self._workers = int(given) if given.isdigit() else usable_cpus()
        self._last_id = nodes
        self._environment = dict(environment or {})
        self.secure = secure
        self.http = http
        listeners = {"http": http, "sqs": sqs, "kafka": kafka, "amqp": amqp, "redis": redis}
        listeners |= dict.fromkeys(ACTIVEMQ_LISTENERS, activemq)
        listeners |= dict.fromkeys(MQTT_LISTENERS, mqtt)
        self._listeners = [name for name, is_on in listeners.items() if is_on]
        self.tls = TlsDirectory(self.base_dir.absolute() / "tls")
        if secure and not self.tls.ca_file.exists():
            self.tls.initialize({})
        self.nodes: dict[int, LocalNode] = {}
        ports = self._ports(3 * nodes)
        wanted = ports.copy()
        for name in self._listeners:
            wanted += self._ports(nodes, f"{name}-{_PORTS_FILE}")
        if taken := [port for port in wanted if not is_free(port)]:  # it would answer for the nodes
            text = f"{self.base_dir} used port {taken[0]} before, which is in use"
            raise NodeEnded(f"{text}: perhaps its cluster still runs")
        for node_id in range(1, nodes + 1):
            self._define(node_id, ports[3 * node_id - 3 : 3 * node_id])
        self._tell_peers()

    @classmethod
    def from_options(cls, options: Mapping[str, Any]) -> Self:
        """Creates the cluster that the fixture `quorumq_options` describes."""
        known = inspect.signature(cls).parameters
        for name in options:
            if name not in known:
                raise ValueError(
                    f"quorumq_options has {name!r}; the options are {', '.join(known)}"
                )
        base_dir = Path(options["base_dir"]) if options.get("base_dir") else None
        arguments: dict[str, Any] = {**options, "base_dir": base_dir}
        return cls(**arguments)

    def _ports(self, count: int, name: str = _PORTS_FILE) -> list[int]:
        """Returns the ports saved in this folder, and new ones, because restarted nodes expect each
        other at their former addresses."""
        ports = self._saved_ports(name)
        if (missing := count - len(ports)) > 0:
            # The ports of nodes that do not run yet would pass for free.
            files = (_PORTS_FILE, *(path.name for path in self.base_dir.glob(f"*-{_PORTS_FILE}")))
            saved = {
                port + offset
                for file in files
                for port in self._saved_ports(file)
                for offset in range(self._span(file))
            }
            span = self._span(name)
            found = free_ports(missing + 2 * len(saved), span=span)
            ports += [port for port in found if saved.isdisjoint(range(port, port + span))]
            (self.base_dir / name).write_text(" ".join(map(str, ports[:count])))
        return ports[:count]

    def _span(self, name: str) -> int:
        """Returns how many ports in a row a node takes. Kafka takes one for each worker."""
        return self._workers if name == f"kafka-{_PORTS_FILE}" else 1

    def _saved_ports(self, name: str) -> list[int]:
        path = self.base_dir / name
        return [int(port) for port in path.read_text().split()] if path.exists() else []

    def _define(self, node_id: int, ports: Sequence[int]) -> LocalNode:
        client, peer, metrics = ports
        if self.secure and node_id not in self.tls.node_ids():
            self.tls.issue_node(node_id, LOOPBACK_HOSTS)
        settings = {
            "listen": f"127.0.0.1:{client}",
            "peer_listen": f"127.0.0.1:{peer}",
            "metrics_listen": f"127.0.0.1:{metrics}",
            **(self.tls.node_settings(node_id) if self.secure else {}),
            **self._settings,
        }
        for name in self._listeners:
            port = self._ports(node_id, f"{name}-{_PORTS_FILE}")[-1]
            settings.setdefault(f"{name}_listen", f"127.0.0.1:{port}")
        node = LocalNode(
            node_id=node_id,
            base_dir=self.base_dir,
            settings={name: value for name, value in settings.items() if value != ""},
            environment=self._environment,
        )
        self.nodes[node_id] = node
        return node

    def _tell_peers(self) -> None:
        """Sets `peers` to the present nodes for the next start, so that a wiped node finds them."""
        peers = ",".join(f"{i}={node.peer_endpoint}" for i, node in self.nodes.items())
        for node in self.nodes.values():
            node.settings["peers"] = peers

    @property
    def servers(self) -> str:
        """Returns the addresses for `connect` and `--server`."""
        return ",".join(node.client_endpoint for node in self.nodes.values())

    @property
    def kafka_bootstrap(self) -> str:
        """Returns the value of `bootstrap.servers` for Kafka clients."""
        return ",".join(node.kafka_endpoint for node in self.nodes.values())

    @property
    def jms_url(self) -> str:
        """Returns the broker URL with which ActiveMQ's JMS client fails over among the nodes."""
        return failover_url(self.nodes.values())

    @property
    def client_options(self) -> dict[str, Any]:
        """Returns the keyword arguments with which `connect` authenticates as root."""
        if not self.secure:
            return {}
        return {"ca_file": str(self.tls.ca_file), "token_file": str(self.tls.root_token_file)}

    @property
    def client_environment(self) -> dict[str, str]:
        """Returns `client_options` as environment variables."""
        return {variable_of(name): value for name, value in self.client_options.items()}

    def issue_client_certificate(self, name: str) -> tuple[Path, Path]:
        """Returns the paths of a certificate and a key that authenticate as the user `name`."""
        if name in self.tls.users():
            return self.tls.renew_client(name)
        return self.tls.issue_client(name)

    @property
    def running(self) -> list[int]:
        return [node_id for node_id, node in self.nodes.items() if node.is_running]

    async def __aenter__(self) -> Self:
        try:
            # Workers may outnumber the cores, and each has to import the broker.
            await self.start(timeout_s=READY_TIMEOUT_S * self._workers)
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is not None:
            for node in self.nodes.values():
                error.add_note(node.last_words())
        await self.close()

    async def start(self, *, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Start all nodes that do not run and wait until they are ready. Raises NodeEnded and
        TimeoutError, with what the nodes logged last."""
        for node in self.nodes.values():
            if not node.is_running:
                node.start()
        await self.wait_ready(timeout_s=timeout_s)

    async def wait_ready(
        self, node_ids: Iterable[int] | None = None, *, timeout_s: float = READY_TIMEOUT_S
    ) -> None:
        """Waits until these nodes, or all running ones, report that they are ready."""
        waiting = list(self.running if node_ids is None else node_ids)
        try:
            async with asyncio.timeout(timeout_s):
                for node_id in waiting:
                    await self.nodes[node_id].wait_ready()
        except (TimeoutError, NodeEnded) as error:
            words = "\n".join(self.nodes[node_id].last_words() for node_id in waiting)
            raise type(error)(f"{str(error) or 'not ready in time'}\n{words}") from error

    def kill(self, node_id: int) -> None:
        """Sends SIGKILL, and waits until the process is gone."""
        self.nodes[node_id].kill()

    def kill_worker(self, node_id: int, worker: int) -> None:
        """Kills one worker of a node with SIGKILL. Its supervisor starts it again."""
        self.nodes[node_id].kill_worker(worker)

    def pause(self, node_id: int) -> None:
        """Sends SIGSTOP."""
        self.nodes[node_id].pause()

    def resume(self, node_id: int) -> None:
        """Sends SIGCONT."""
        self.nodes[node_id].resume()

    async def stop_node(self, node_id: int) -> int:
        """Sends SIGTERM and returns the exit code. Raises TimeoutError if the node had to be
        killed."""
        return await self.nodes[node_id].stop(timeout_s=STOP_TIMEOUT_S)

    async def restart(
        self, node_id: int, *, wait: bool = True, timeout_s: float = READY_TIMEOUT_S
    ) -> None:
        """Start a node that does not run."""
        self.nodes[node_id].start()
        if wait:
            await self.wait_ready([node_id], timeout_s=timeout_s)

    def wipe(self, node_id: int) -> None:
        """Delete the data folder of a node that does not run."""
        node = self.nodes[node_id]
        assert not node.is_running, f"node {node_id} runs"
        shutil.rmtree(node.data_dir, ignore_errors=False)

    def remove(self, node_id: int) -> None:
        """Kills a node, deletes its data and forgets it, without informing the cluster."""
        self.nodes[node_id].kill()
        self.wipe(node_id)
        del self.nodes[node_id]
        self._tell_peers()

    async def add_node(self) -> int:
        """Start one more node, which joins through those there are. Returns its id."""
        self._last_id = node_id = self._last_id + 1
        node = self._define(node_id, self._ports(3 * node_id)[-3:])
        self._tell_peers()
        node.start()
        await self.wait_ready([node_id])
        return node_id

    async def stop(self) -> dict[int, int]:
        """Sends SIGTERM to all nodes, and returns their exit codes. Raises TimeoutError."""
        running = [self.nodes[node_id] for node_id in self.running]
        for node in running:
            node.terminate()
        return {node.node_id: await node.wait_ended(timeout_s=STOP_TIMEOUT_S) for node in running}

    async def close(self) -> None:
        """Kill what still runs; delete the folder unless its files are to be kept."""
        for node in self.nodes.values():
            node.kill()
        if not self.keep_files:
            await asyncio.to_thread(shutil.rmtree, self.base_dir, ignore_errors=True)
