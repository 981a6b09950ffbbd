"""Runs one node as a process on this machine, and finds free ports for it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # a node that is killed is no news here

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2

from cluster.addresses import split_host_port
from node.base import config
from node.base.private_files import GROUP_AND_OTHERS, remove_rights
from node.base.system_calls import exit_code, on_exit
from node.base.tls.certificates import hosts_of, read_certificates
from node.server.workers.parent import PARENT_VARIABLE, WORKER_MODULE

SERVICE = "quorumq.v1.MessagingService"  # its health = sees a controller's leader, holds no drain
_LAST_LINES = 12
_EPHEMERAL_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
PORT_SHARE_VARIABLE = "QUORUMQ_TEST_PORT_SHARE"
_LOWEST_PORT = 10_000
_LOOPBACK_HOSTS = {"0.0.0.0": "127.0.0.1", "*": "127.0.0.1", "[::]": "[::1]"}
_recent_ports: deque[int] = deque(maxlen=64)  # The callers that got these may not have bound them.


class NodeEnded(Exception):
    """The process ended while something was expected of it."""


def free_ports(count: int, *, span: int = 1) -> list[int]:
    """Returns free loopback ports, each the first of `span` free ones in a row.

    They are below the kernel's ephemeral range, so no outgoing connection takes the port of a node
    that is down.
    """
    try:
        highest = int(_EPHEMERAL_RANGE.read_text().split()[0])
    except OSError, ValueError:
        highest = 32_768
    candidates = (
        range(_LOWEST_PORT, highest)
        if highest > _LOWEST_PORT + 1_000
        else range(_LOWEST_PORT, 65_536)
    )
    # A port stays unbound until its node has started, so concurrent launchers could pick the same
    # one. With the variable set to "I/N", this process uses only the I-th of N ranges, from 0.
    index, shares = map(int, os.environ.get(PORT_SHARE_VARIABLE, "0/1").split("/"))
    size = len(candidates) // shares
    candidates = candidates[index * size : (index + 1) * size]
    ports: list[int] = []
    source = random.SystemRandom()
    for _ in range(100 * count):
        port = source.choice(candidates[: len(candidates) - span + 1])
        is_apart = all(abs(port - other) >= span for other in ports)
        wanted = range(port, port + span)
        if is_apart and all(one not in _recent_ports and is_free(one) for one in wanted):
            _recent_ports.extend(wanted)
            ports.append(port)
            if len(ports) == count:
                return ports
    raise OSError(f"found no {count} free ports between {candidates[0]} and {candidates[-1]}")


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    host = host.strip("[]")
    (family, *_, address), *_ = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError:
            return False
        return True


def _process_status(pid: int) -> list[str]:
    """Returns the state, the parent's id and further fields, or nothing if there is no process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []


def is_process_alive(pid: int) -> bool:
    """Also works for a process that is not a child of this one, and may remain as a zombie."""
    return _process_status(pid)[:1] not in ([], ["Z"])


def _wait_until_dead(pids: Iterable[int]) -> None:
    for pid in pids:
        while is_process_alive(pid):
            time.sleep(0.005)


def failover_url(nodes: Iterable[LocalNode]) -> str:
    """Returns the JMS broker URL that lists the nodes, or "" if none has an OpenWire port."""
    urls = ",".join(node.openwire_url for node in nodes if node.openwire_url)
    return f"failover:({urls})" if urls else ""


class LocalNode:
    """Starts and stops a node with the given settings, any number of times."""

    def __init__(
        self,
        *,
        node_id: int,
        base_dir: Path,
        settings: Mapping[str, object],
        environment: Mapping[str, str],
    ) -> None:
        self.node_id = node_id
        self.data_dir = base_dir / f"node-{node_id}"
        self.log_path = base_dir / f"node-{node_id}.log"
        self.settings = dict(settings)
        self.environment = dict(environment)
        self._process: subprocess.Popen[bytes] | None = None
        self._log_began = 0  # of the present run

    @property
    def client_endpoint(self) -> str:
        return self._endpoint("listen")

    @property
    def peer_endpoint(self) -> str:
        return str(self.settings["peer_listen"])

    @property
    def metrics_endpoint(self) -> str:
        return self._endpoint("metrics_listen")

    @property
    def http_url(self) -> str:
        """Returns the URL of the console without a final slash, or "" if there is no HTTP port."""
        return self._url("http_listen")

    @property
    def sqs_url(self) -> str:
        """Returns the endpoint URL for AWS SDKs, or "" if there is no SQS port."""
        return self._url("sqs_listen")

    @property
    def kafka_endpoint(self) -> str:
        """Returns `host:port` for Kafka clients, or "" if there is no Kafka port."""
        return self._endpoint("kafka_listen")

    @property
    def amqp_endpoint(self) -> str:
        """Returns `host:port` for AMQP clients, or "" if there is no AMQP port."""
        return self._endpoint("amqp_listen")

    @property
    def redis_endpoint(self) -> str:
        """Returns `host:port` for Redis clients, or "" if there is no Redis port."""
        return self._endpoint("redis_listen")

    @property
    def redis_url(self) -> str:
        """Returns the URL without credentials, or "" if there is no Redis port."""
        return self._url("redis_listen", "redis", "rediss")

    @property
    def amqp_url(self) -> str:
        """Returns the URL of the vhost `/` without credentials, or "" if there is no AMQP port."""
        scheme = "amqps" if self.settings.get("tls_cert_file") else "amqp"
        return f"{scheme}://{self.amqp_endpoint}/%2F" if self.amqp_endpoint else ""

    @property
    def openwire_endpoint(self) -> str:
        """Returns `host:port` for JMS clients, or "" if there is no OpenWire port."""
        return self._endpoint("openwire_listen")

    @property
    def openwire_url(self) -> str:
        """Returns the broker URL for JMS clients, or "" if there is no OpenWire port."""
        return self._url("openwire_listen", "tcp", "ssl")

    @property
    def stomp_endpoint(self) -> str:
        """Returns `host:port` for STOMP clients, or "" if there is no STOMP port."""
        return self._endpoint("stomp_listen")

    @property
    def stomp_url(self) -> str:
        """Returns `stomp_endpoint` as ActiveMQ writes it, or "" if there is no STOMP port."""
        return self._url("stomp_listen", "stomp", "stomp+ssl")

    @property
    def stomp_websocket_url(self) -> str:
        """Returns the URL for STOMP over WebSocket, or "" if there is no such port."""
        return self._url("stomp_websocket_listen", "ws", "wss")

    @property
    def mqtt_endpoint(self) -> str:
        """Returns `host:port` for MQTT clients, or "" if there is no MQTT port."""
        return self._endpoint("mqtt_listen")

    @property
    def mqtt_url(self) -> str:
        """Returns the URL for MQTT over TCP, or "" if there is no such port."""
        return self._url("mqtt_listen", "mqtt", "mqtts")

    @property
    def mqtt_websocket_url(self) -> str:
        """Returns the URL for MQTT over WebSocket, or "" if there is no such port."""
        return self._url("mqtt_websocket_listen", "ws", "wss")

    def _endpoint(self, setting: str) -> str:
        """Returns where a program on this machine reaches a listener, or "" if it is disabled."""
        endpoint = str(self.settings.get(setting) or "")
        host, port = split_host_port(endpoint)
        return f"{_LOOPBACK_HOSTS[host]}:{port}" if host in _LOOPBACK_HOSTS else endpoint

    def _url(self, setting: str, plain: str = "http", encrypted: str = "https") -> str:
        endpoint = self._endpoint(setting)
        scheme = encrypted if self.settings.get("tls_cert_file") else plain
        return f"{scheme}://{endpoint}" if endpoint else ""

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """Is None while the node runs, and before its first start."""
        return self._process.poll() if self._process else None

    @property
    def pid(self) -> int:
        """Returns the process id of the present or the last run."""
        assert self._process is not None, f"node {self.node_id} was never started"
        return self._process.pid

    def worker_pids(self) -> dict[int, int]:
        """Returns the process id of each running worker, by its number. A node without a
        supervisor is its own worker 0."""
        if not self.is_running:
            return {}
        found: dict[int, int] = {}
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # The process has ended.
                if _process_status(int(process.name))[1:2] == [str(self.pid)]:
                    *_, module, worker, _ = ["", "", *(process / "cmdline").read_text().split("\0")]
                    if module == WORKER_MODULE:
                        found[int(worker)] = int(process.name)
        is_supervised = found or self.settings.get("workers", 1) not in (1, "1")
        return dict(sorted(found.items())) if is_supervised else {0: self.pid}

    def kill_worker(self, worker: int) -> None:
        """Sends SIGKILL to one worker and waits for its end. The supervisor starts it again."""
        pid = self.worker_pids()[worker]
        os.kill(pid, signal.SIGKILL)
        _wait_until_dead([pid])

    def command_line(self) -> list[str]:
        settings = {"node_id": self.node_id, "data_dir": self.data_dir, **self.settings}
        flags = [f"{config.flag_of(name)}={value}" for name, value in settings.items()]
        # With -P, a node.py or cluster.py in the working directory cannot replace the server's.
        return [sys.executable, "-P", "-m", "node", "serve", *flags]

    def start(self) -> None:
        """Returns at once; see `wait_ready`."""
        assert not self.is_running, f"node {self.node_id} runs already"
        environment = {**os.environ, **self.environment, PARENT_VARIABLE: str(os.getpid())}
        if self._process is None:  # A node that never ran has no former cluster to wait for.
            environment.setdefault(config.variable_of("founding_wait_ms"), "0")
        with self.log_path.open("ab") as log:
            remove_rights(self.log_path, GROUP_AND_OTHERS)
            self._log_began = log.tell()
            self._process = self._spawn(environment, log)

    def _spawn(self, environment: Mapping[str, str], log: BinaryIO) -> subprocess.Popen[bytes]:
        # In its own session, the node does not get the Ctrl-C that is meant for its launcher.
        return subprocess.Popen(
            self.command_line(),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=environment,
            start_new_session=True,
        )

    def kill(self) -> None:
        """SIGKILL, if it runs; returns when the process and its workers are gone."""
        workers = self.worker_pids() if (self.data_dir / config.WORKERS_DIRECTORY).exists() else {}
        self._signal_all(signal.SIGKILL)
        if self._process is not None:
            self._process.wait()
        _wait_until_dead(workers.values())

    def terminate(self) -> None:
        self._signal(signal.SIGTERM)

    def pause(self) -> None:
        self._signal_all(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_all(signal.SIGCONT)

    def _signal_all(self, number: signal.Signals) -> None:
        """Includes the workers, which are in the node's process group."""
        if self.is_running and os.getpgid(self.pid) == self.pid:
            os.killpg(self.pid, number)
        else:
            self._signal(number)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def stop(self, *, timeout_s: float) -> int:
        """Sends SIGTERM and returns the exit code. Raises TimeoutError if it had to be killed."""
        self.terminate()
        return await self.wait_ended(timeout_s=timeout_s)

    async def wait_ended(self, *, timeout_s: float) -> int:
        """Returns the exit code, or -N after signal N. Raises TimeoutError if it had to be
        killed."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._ended()
        except TimeoutError:
            self.kill()
            raise TimeoutError(
                f"node {self.node_id} did not end in {timeout_s} s\n{self.last_words()}"
            ) from None

    async def _ended(self) -> int:
        assert self._process is not None, f"node {self.node_id} was never started"
        return await exit_code(self._process)

    async def wait_ready(self) -> None:
        """Waits until the health check succeeds. Raises NodeEnded if the process ends first."""
        assert self._process is not None, f"node {self.node_id} was never started"
        if not self.is_running:
            raise self._unexpected_end()
        options = (
            ("grpc.initial_reconnect_backoff_ms", 20),
            ("grpc.max_reconnect_backoff_ms", 50),
            ("grpc.enable_http_proxy", 0),
        )
        async with self._channel(options) as channel:
            while not await self._watch_health(channel, self._process):
                pass

    def _channel(self, options: Sequence[tuple[str, int | str]]) -> grpc.aio.Channel:
        if not (cert_file := self.settings.get("tls_cert_file")):
            return grpc.aio.insecure_channel(self.client_endpoint, options=options)
        trusted = self.settings.get("tls_ca_file")
        if not trusted or self.settings.get("tls_node_cert_file"):
            # No setting names the CA of a public certificate, which has no loopback address.
            trusted = cert_file
            hosts = hosts_of(read_certificates(Path(str(cert_file)))[0])
            names = [("grpc.ssl_target_name_override", h.replace("*", "node")) for h in hosts[:1]]
            options = (*options, *names)
        credentials = grpc.ssl_channel_credentials(Path(str(trusted)).read_bytes())
        return grpc.aio.secure_channel(self.client_endpoint, credentials, options=options)

    async def _watch_health(
        self, channel: grpc.aio.Channel, process: subprocess.Popen[bytes]
    ) -> bool:
        """True once it serves; False when the connection broke first."""
        request = health_pb2.HealthCheckRequest(service=SERVICE)
        watch = channel.unary_stream(
            "/grpc.health.v1.Health/Watch",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        call = watch(request, wait_for_ready=True)
        try:
            with on_exit(process, call.cancel):
                async for answer in call:
                    if answer.status == health_pb2.HealthCheckResponse.SERVING:
                        return True
        except grpc.aio.AioRpcError as error:
            # A server that stops cancels what it serves; it may start anew in the same process.
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
                raise
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if self.is_running or (task is not None and task.cancelling()):
                raise  # somebody cancelled us, not the end of the process the call
            raise self._unexpected_end() from None
        finally:
            call.cancel()
        return False

    def _unexpected_end(self) -> NodeEnded:
        return NodeEnded(f"node {self.node_id} ended with exit code {self.exit_code}")

    def last_words(self) -> str:
        """Returns the last lines that the present run has logged."""
        try:
            with self.log_path.open("rb") as log:
                log.seek(self._log_began)
                lines = log.read().decode(errors="replace").splitlines()[-_LAST_LINES:]
        except OSError as error:
            lines = [str(error)]
        return "\n".join([f"--- node {self.node_id}, {self.log_path}", *lines])
