"""Light clients that each stay with one node, and so show whom a faulty node holds up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from random import Random
from time import monotonic
from typing import Any

import quorumq
from jepsen.checkers.progress import PROBE
from jepsen.clients.amqp import PORT, AmqpIndeterminate, AmqpLink, AmqpListeners, AmqpRejected
from jepsen.clients.stubs import Stubs, record_batch
from jepsen.cluster import TestedCluster
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.security import USER
from jepsen.workloads.workload import Workload, WorkloadOptions, together
from quorumq.v1.messaging_pb2 import ProduceRequest

TOPIC = "pinned"
_QUEUES = 4  # for each node; their leaders are spread over the cluster
_INTERVAL_S = 0.25
_TIMEOUT_S = 5.0
_RETURN_S = 40.0  # Probes continue for this long after the last fault, until each has succeeded.
_FAILURES = (AmqpIndeterminate, AmqpRejected, quorumq.QuorumqError)

_Request = Callable[[AmqpLink], Awaitable[bool]]  # returns whether it has achieved anything


class PinnedWorkload(Workload):
    """Through each node, it produces to every partition of a topic, publishes to and consumes from
    AMQP queues, and declares exchanges. Run it beside workloads that check safety."""

    actions = ("admin",)
    client = "pika"

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._names = count()
        self._probes: set[tuple[int, str]] = set()
        self._ends_at = inf
        for node_id, node in cluster.nodes.items():
            node.settings["amqp_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        async with await self.cluster.connect_as_root() as client:
            await self.create_topic(client, TOPIC)

    async def run(self) -> None:
        await together(*(one for node_id in self.cluster.nodes for one in self._clients(node_id)))

    async def wait_until_working(self) -> None:
        while not self._probes or self._probes - self.achieved:  # noqa: ASYNC110
            await asyncio.sleep(_INTERVAL_S)

    def stop(self) -> None:
        super().stop()
        self.achieved.clear()
        self._ends_at = monotonic() + _RETURN_S

    async def finish(self) -> None:
        """There is nothing to read: the history shows the progress."""

    @property
    def _is_over(self) -> bool:
        return self.stopping and (self._probes <= self.achieved or monotonic() > self._ends_at)

    def _clients(self, node_id: int) -> Iterator[Coroutine[Any, Any, None]]:
        yield self._over_amqp(node_id, "declare", AmqpLink.enable_confirms, self._declare)
        for partition in range(self.partitions):
            yield self._produce(node_id, partition)
        for number in range(_QUEUES):
            queue = f"pinned-{node_id}-{number}"
            prepare = partial(_prepare_publisher, queue)
            yield self._over_amqp(node_id, f"publish {queue}", prepare, partial(_publish, queue))
            yield self._over_amqp(node_id, f"consume {queue}", partial(_subscribe, queue), _receive)

    async def _produce(self, node_id: int, partition: int) -> None:
        stubs = Stubs(self.cluster.nodes[node_id].endpoint, access=self.cluster.access)
        request = ProduceRequest(topic=TOPIC, partition=partition, batch=record_batch([b"0"]))

        async def produce() -> bool:
            await stubs.call("Produce", request, timeout_s=_TIMEOUT_S)
            return True

        self._probes.add((node_id, name := f"produce {partition}"))
        try:
            while not self._is_over:
                with suppress(*_FAILURES):
                    await self._repeat(node_id, name, produce)
                await asyncio.sleep(_INTERVAL_S)
        finally:
            await stubs.close()

    async def _over_amqp(
        self,
        node_id: int,
        name: str,
        prepare: Callable[[AmqpLink], Awaitable[None]],
        request: _Request,
    ) -> None:
        access = self.cluster.access
        login = ("guest", "guest") if access.token is None else (USER, access.token)
        hosts = [address_of(node_id)]
        listener = AmqpListeners(hosts, self.random, login=login, tls=access.http_context)
        self._probes.add((node_id, name))
        while not self._is_over:
            with suppress(*_FAILURES):
                async with listener.link() as link:
                    await prepare(link)
                    await self._repeat(node_id, name, partial(request, link))
            await asyncio.sleep(_INTERVAL_S)

    async def _repeat(self, node_id: int, name: str, work: Callable[[], Awaitable[bool]]) -> None:
        """Runs one process, until the end or a failure, which it raises."""
        process, value = self.recorder.new_process(), {"node": node_id, "request": name}
        while not self._is_over:
            self.recorder.write(process, "invoke", PROBE, value)
            try:
                has_succeeded = await work()
            except _FAILURES as error:
                self.recorder.write(process, "info", PROBE, value, repr(error))
                raise
            self.recorder.write(process, "ok" if has_succeeded else "fail", PROBE, value)
            if has_succeeded:
                self.achieved.add((node_id, name))
            await asyncio.sleep(_INTERVAL_S)

    async def _declare(self, link: AmqpLink) -> bool:
        await link.call("exchange_declare", f"pinned-{next(self._names)}", durable=True)
        return True


async def _prepare_publisher(queue: str, link: AmqpLink) -> None:
    await link.call("queue_declare", queue, durable=True)
    await link.enable_confirms()


async def _publish(queue: str, link: AmqpLink) -> bool:
    return bool([tag async for tag in link.confirmations([link.publish("", queue, b"0")])])


async def _subscribe(queue: str, link: AmqpLink) -> None:
    await link.call("queue_declare", queue, durable=True)
    await link.consume(queue, prefetch=10)


async def _receive(link: AmqpLink) -> bool:
    """Keeps a silent connection, as real consumers do. A new one would hide that it was stuck."""
    deliveries = await link.deliveries(_TIMEOUT_S)
    for delivery in deliveries:
        link.send("basic_ack", delivery.tag)
    return bool(deliveries)
