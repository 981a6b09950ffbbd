"""A virtual host on each broker, with the operations for which they share no protocol."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import blocking, errors
from tests.amqp.parity.deployments.management_client import TIMEOUT_S, ManagementClient
from tests.amqp.parity.rabbitmq import rabbitmq

# Each virtual host has a restricted user of its own name.
PASSWORD = "a password for tests"
_ACTIONS = {"read": "consume", "write": "produce"}
_RABBITMQ_SETTINGS = """
management_agent.disable_metrics_collector = true
session_max_per_connection = 1000
"""


class Count(NamedTuple):
    ready: int
    held: int
    waiting_dead_letters: int


class RabbitmqHost:
    def __init__(self, address, management_port, counts_port):
        self.name = f"v{uuid4().hex[:10]}"
        self.address = address
        self.management = ManagementClient(f"127.0.0.1:{management_port}", self.name)
        self._counts_port = counts_port
        self._denied = {"read": set(), "write": set()}
        self.management.require("PUT", f"vhosts/{self.name}", {})
        self.management.require("PUT", f"users/{self.name}", {"password": PASSWORD, "tags": ""})
        self._store_permissions()

    def close(self):
        self.management.require("DELETE", f"vhosts/{self.name}")
        self.management.close()

    def counts(self):
        """Waits until RabbitMQ is idle."""
        with socket.create_connection(("127.0.0.1", self._counts_port), TIMEOUT_S) as connection:
            connection.sendall(f"{self.name}\n".encode())
            with connection.makefile() as answer:
                return {name: Count(*one) for name, one in json.loads(answer.readline()).items()}

    def deny(self, right, resource):
        self._denied[right].add(resource)
        self._store_permissions()

    def allow(self, right, resource):
        self._denied[right].discard(resource)
        self._store_permissions()

    def dedicate(self, queue):
        """RabbitMQ has no placements."""

    def native_publisher(self, amqp_client):
        """A native record must end where a plain AMQP 0-9-1 message does."""
        return amqp_client

    def _store_permissions(self):
        patterns = {right: f"^(?!({'|'.join(names)})$)" for right, names in self._denied.items()}
        path = f"permissions/{self.name}/{self.name}"
        self.management.require("PUT", path, {"configure": "", **patterns})


class QuorumqHost:
    def __init__(self, node, client):
        self.name = f"v{uuid4().hex[:10]}"
        self.address = node.amqp_endpoint
        self.management = ManagementClient(node.http_url.removeprefix("http://"), self.name)
        self._client = client
        client.security.create_user(self.name, password=PASSWORD)
        client.security.grant(self.name, list(_ACTIONS.values()), topic=f"{self.name}/*")

    def close(self):
        for queue in self._client.routing.list_queues(namespace=self.name):
            self._client.routing.delete_queue(queue.name, namespace=self.name, force=True)
        for kind in ("policies", "operator-policies"):
            for policy in self.management.require("GET", f"{kind}/{self.name}"):
                self.management.require("DELETE", f"{kind}/{self.name}/{policy['name']}")
        self._client.security.delete_user(self.name)
        self.management.close()

    def counts(self):
        counts = {}
        for queue in self._client.routing.list_queues(namespace=self.name, with_counts=True):
            assert not queue.account.unaccounted, queue
            if queue.account.kept_dead_letters:  # RabbitMQ has dropped them, so none may move on.
                self._client.admin.discard_waiting_dead_letters(queue.topic, queue.subscription)
            held = queue.unacknowledged_messages
            dead_letters = max(queue.account.in_flight - held - queue.account.kept_dead_letters, 0)
            counts[queue.name] = Count(queue.ready_messages, held, dead_letters)
        return counts

    def deny(self, right, resource):
        topic = f"{self.name}/{resource}"
        self._client.security.grant(self.name, _ACTIONS[right], topic=topic, deny=True)

    def allow(self, right, resource):
        topic = f"{self.name}/{resource}"
        self._client.security.revoke(self.name, _ACTIONS[right], topic=topic, deny=True)

    def dedicate(self, queue):
        self._client.admin.alter_topic(f"{self.name}/{queue}", placement="dedicated")

    def native_publisher(self, amqp_client):
        return self

    def publish(self, step):
        """Produces to the queue's topic, so that the record has no routing key of its own."""
        (body,) = step.bodies
        try:
            with self._client.producer(f"{self.name}/{step.key}", linger_ms=0) as producer:
                producer.send(body.encode(), headers=step.headers).result()
        except errors.QuotaReached:
            return ["Basic.Nack"]
        return ["Basic.Ack"]


@asynccontextmanager
async def rabbitmq_hosts(folder):
    """Starts a node, and yields a function that creates a virtual host on it."""
    *ports, counts_port = free_ports(5)
    flags = (
        "+S 1:1 -rabbit dead_letter_worker_publisher_confirm_timeout 100"
        f" -counts_port {counts_port} -run file eval {Path(__file__).with_name('counts.erl')}"
    )
    async with rabbitmq(folder, ports, settings=_RABBITMQ_SETTINGS, erlang_flags=flags) as address:
        await _until_listening(counts_port)
        yield lambda: RabbitmqHost(address, ports[-1], counts_port)


async def _until_listening(port):
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with socket.socket() as probe:
                if not probe.connect_ex(("127.0.0.1", port)):
                    return
            await asyncio.sleep(0.1)


@asynccontextmanager
async def quorumq_hosts(**options):
    """Is the counterpart of `rabbitmq_hosts`. The options are those of LocalCluster."""
    settings = {"auth_mode": "permissive"}
    async with LocalCluster(1, amqp=True, http=True, settings=settings, **options) as cluster:
        with blocking.connect(cluster.servers) as client:
            yield lambda: QuorumqHost(cluster.nodes[1], client)
