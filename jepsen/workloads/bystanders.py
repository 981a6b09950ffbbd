"""Runs a light client of each protocol beside imports, a slow worker and a full namespace."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

import aiohttp

import quorumq
from jepsen.checkers.bystanders import HEALTH, LISTING, BystanderChecker
from jepsen.clients import amqp, mqtt, redis, stock_links, stomp
from jepsen.clients.bystanders import NewLink, QueueUsers
from jepsen.clients.jms import ACTIVEMQ_CLIENT, QPID_JMS, JmsClients, build_clients
from jepsen.cluster import TestedCluster
from jepsen.hosts import CannotRun, address_of
from jepsen.recorder import Recorder
from jepsen.workloads.workload import Workload, WorkloadOptions, together

_PORTS = {
    "http": stock_links.HTTP_PORT,
    "sqs": stock_links.SQS_PORT,
    "amqp": amqp.PORT,
    "redis": redis.PORT,
    "openwire": ACTIVEMQ_CLIENT.port,
    "stomp": stomp.PORT,
    "mqtt": mqtt.PORT,
}
# These libraries send a batch without waiting for each confirmation.
_IMPORTERS = ("native", "http", "kafka", "redis", "stomp", "mqtt")
_IMPORT_BATCH_MESSAGES = 300
_LOOK_S = 0.2
_DRAIN_S = 45.0  # This outlasts the default lease.


class BystandersWorkload(Workload):
    """Also implements `BystanderSurroundings`. It allows no fault but `rolling-restart:planned`."""

    client = "stock libraries"
    milestones = frozenset({HEALTH, LISTING})
    _jms: JmsClients | None = None

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self.new_process = recorder.new_process
        self._checker = BystanderChecker()
        self._values = count()
        self._ready_pids: dict[int, int] = {}  # by node
        cluster.serve_kafka()
        for node_id, node in cluster.nodes.items():
            for name, port in _PORTS.items():
                node.settings[f"{name}_listen"] = f"{address_of(node_id)}:{port}"
        for library in ("pika", "stomp.py"):  # They log each closed connection.
            logging.getLogger(library).setLevel(logging.CRITICAL)

    @classmethod
    def install(cls) -> None:
        build_clients()

    def close(self) -> None:
        if self._jms is not None:
            self._jms.close()

    @property
    def node_ids(self) -> Sequence[int]:
        return list(self.cluster.nodes)

    def run_of(self, node_id: int) -> int | None:
        node = self.cluster.nodes[node_id]
        return node.pid if node.is_wanted and self._ready_pids.get(node_id) == node.pid else None

    def write(self, process: int, kind: str, function: str, value: Any, error: str = "") -> None:
        self.recorder.write(process, kind, function, value, error)
        self._checker.observe(self.recorder.now_ns(), process, kind, function, value, error)

    async def set_up(self) -> None:
        if self.cluster.access.token is not None:
            raise CannotRun("the workload bystanders does not support --secure")
        links = self._links()
        self._bystanders = {name: self._new_queue(name, link) for name, link in links.items()}
        protocol = self.random.choice(list(links))
        self._slow = self._new_queue(f"slow-{protocol}", links[protocol], job_s=0.1)
        self._queues = [*self._bystanders.values(), self._slow]
        await together(*(queue.create() for queue in self._queues))
        async with await self.cluster.connect() as client:
            await client.security.set_quota(namespace="small", partitions_max=1)
            await client.routing.declare_queue("only", namespace="small")

    def _links(self) -> dict[str, NewLink]:
        cluster = self.cluster
        log_path = cluster.nodes[1].log_path.with_stem("clients-bystanders")
        self._jms = JmsClients(cluster.hosts, None, log_path)
        return {
            "native": partial(stock_links.NativeLink, cluster),
            "http": partial(stock_links.HttpLink, cluster),
            "amqp": partial(stock_links.AmqpLink, cluster),
            "amqp10": partial(stock_links.JmsStockLink, self._jms, QPID_JMS, cluster),
            "kafka": partial(stock_links.KafkaLink, cluster),
            "sqs": partial(stock_links.SqsLink, cluster),
            "redis": partial(stock_links.RedisLink, cluster),
            "openwire": partial(stock_links.JmsStockLink, self._jms, ACTIVEMQ_CLIENT, cluster),
            "stomp": partial(stock_links.StompLink, cluster),
            "mqtt": partial(stock_links.MqttLink, cluster),
        }

    def _new_queue(self, name: str, new_link: NewLink, job_s: float = 0.0) -> QueueUsers:
        return QueueUsers(name, new_link, self, self.random, self._values, job_s=job_s)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            endless = [tasks.create_task(queue.consume()) for queue in self._queues]
            endless.append(tasks.create_task(self._watch_readiness()))
            await together(*self._activities())
            await self._drain()
            for task in endless:
                task.cancel()
        await together(*(queue.close() for queue in self._queues))

    def _activities(self) -> Iterator[Coroutine[Any, Any, None]]:
        for queue in self._bystanders.values():
            yield queue.publish(partial(self._pause, 0.4))
            yield queue.declare(partial(self._pause, 3.0))
        imported = self._bystanders[self.random.choice(_IMPORTERS)]
        yield imported.publish_in_bulk(_IMPORT_BATCH_MESSAGES, partial(self._pause, 2.0))
        yield self._slow.publish_in_bulk(15, partial(self._pause, 1.0))
        yield self._exceed_a_namespace()
        yield self._watch_health()
        yield self._watch_listings()

    async def _pause(self, seconds: float) -> bool:
        await asyncio.sleep(seconds * self.random.uniform(0.5, 1.5))
        return not self.stopping

    async def _exceed_a_namespace(self) -> None:
        async with await self.cluster.connect() as client:
            while await self._pause(1.5):
                with suppress(quorumq.QuorumqError):
                    await client.routing.declare_queue("another", namespace="small")

    async def _watch_readiness(self) -> None:
        while True:
            for node_id, node in self.cluster.nodes.items():
                pid = node.pid
                if self.run_of(node_id) is None and await self.cluster.has_caught_up(node_id):
                    self._ready_pids[node_id] = pid
            await asyncio.sleep(_LOOK_S)

    def _runs(self) -> list[int | None]:
        return [self.run_of(node_id) for node_id in self.node_ids]

    async def _watch_health(self) -> None:
        while await self._pause(_LOOK_S):
            if all(runs := self._runs()):
                complaint = await self.cluster.health_complaint("--strict")
                if runs == self._runs():
                    self._report(HEALTH, complaint)
                await self._pause(2.0)

    async def _watch_listings(self) -> None:
        """Every queue keeps its majority, so only an exclusive one may be down with its node."""
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            while await self._pause(1.0):
                node_id = self.random.choice(self.node_ids)
                run = self.run_of(node_id)
                url = f"http://{address_of(node_id)}:{stock_links.HTTP_PORT}/api/queues"
                try:
                    async with session.get(url) as response:
                        listed = await response.json()
                except aiohttp.ClientError as error:
                    complaint = repr(error)
                else:
                    replicated = (one for one in listed if not one["exclusive"])
                    down = [one["name"] for one in replicated if one.get("state") == "down"]
                    complaint = f"node {node_id} lists {down} as down" if down else ""
                if run is not None and run == self.run_of(node_id):
                    self._report(LISTING, complaint)

    def _report(self, function: str, complaint: str) -> None:
        process = self.new_process()
        self.write(process, "invoke", function, None)
        self.write(process, "fail" if complaint else "ok", function, None, complaint)
        self.achieved.add(function)

    async def _drain(self) -> None:
        self._slow.job_s = 0.0
        with suppress(TimeoutError):
            async with asyncio.timeout(_DRAIN_S):
                while not self._checker.is_drained:  # noqa: ASYNC110
                    await asyncio.sleep(_LOOK_S)

    async def finish(self) -> None:
        """The waits depend on the machine, so they are shown and not judged."""
        _show_waits("of the bystanders", self._checker.longest_waits_s)
        _show_waits("of requests while another node was restarted", self._checker.beside_restarts_s)


def _show_waits(subject: str, waits_s: dict[str, dict[str, float]]) -> None:
    print(f"The longest waits {subject}, in seconds:")
    for queue, waits in sorted(waits_s.items()):
        shown = (f"{request} {wait_s:.2f}" for request, wait_s in sorted(waits.items()))
        print(f"  {queue:9} {', '.join(shown)}")
