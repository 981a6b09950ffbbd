"""Defines the workload that creates queues or streams, for AMQP and for Redis."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from time import perf_counter
from uuid import uuid4

from bench.cluster import ClusterFailed
from bench.compare.amqp_driver import AmqpDriver
from bench.compare.driver import NamedDriver
from bench.compare.install import MINIMAL_CLIENT
from bench.compare.redis_driver import StreamDriver
from bench.queue_load import CONNECTIONS, connected, for_each


@dataclass
class Creation:
    """Each connection creates one after the other, each with a first message. The connections are
    spread over the nodes that accept writes. Everything is deleted afterwards."""

    what: str
    name: str = "creation"
    client: str = MINIMAL_CLIENT

    def __post_init__(self) -> None:
        self.title = f"New {self.what} with a first message, from {CONNECTIONS} connections"
        self.unit = f"{self.what}/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver | StreamDriver)
        prefix, created = uuid4().hex[:8].encode(), list[bytes]()

        def names(until: float) -> Iterator[bytes]:
            while perf_counter() < until:
                created.append(b"%b-%d" % (prefix, len(created)))
                yield created[-1]

        async with connected(driver.writable_nodes()) as clients:
            began = perf_counter()
            driver.cpu.start()
            await for_each((client.create for client in clients), names(began + seconds))
            driver.cpu.stop(len(created))
            took_s = perf_counter() - began
            if await clients[0].length(created[0]) != 1:
                raise ClusterFailed(f"{driver.name} does not have the first message")
            await for_each((client.delete for client in clients), created)
        return len(created) / took_s
