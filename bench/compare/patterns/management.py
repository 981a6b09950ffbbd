"""Polls the management API and the metrics of RabbitMQ or quorumq, as a dashboard does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from bench.compare.driver import NamedDriver
from bench.compare.rabbitmq_cluster import (
    MANAGEMENT_PORT,
    METRICS_PORT,
    rabbitmq_cluster,
    rabbitmq_pids,
)
from bench.compare.workloads import ComparedWorkload
from bench.latencies import back_to_back
from bench.usage import CpuMeter

_METRICS = "/metrics"
_PATHS = {
    "overview": "/api/overview",
    "queue-page": "/api/queues?page=1&page_size=100",
    "metrics": _METRICS,
}
_QUEUES_BY_SUFFIX = {"": 20, "-large": 2_000}
_DECLARATIONS_AT_ONCE = 16


@dataclass
class ManagementDriver:
    """Polls one node. The queues are durable and empty, and stay for the later workloads."""

    name: str
    api_url: str
    metrics_url: str
    cpu: CpuMeter
    login: aiohttp.BasicAuth | None = None
    queues: int = 0

    async def declare_up_to(self, session: aiohttp.ClientSession, queues: int) -> None:
        async def declare(number: int) -> None:
            url = f"{self.api_url}/api/queues/%2F/queue-{number}"
            (await session.put(url, json={"durable": True})).release()

        for first in range(self.queues, queues, _DECLARATIONS_AT_ONCE):
            numbers = range(first, min(first + _DECLARATIONS_AT_ONCE, queues))
            await asyncio.gather(*map(declare, numbers))
            self.queues = numbers.stop


@asynccontextmanager
async def managed_rabbitmq(installation: Path, folder: Path) -> AsyncIterator[ManagementDriver]:
    async with rabbitmq_cluster(installation, folder, plugins=("management", "prometheus")):
        yield ManagementDriver(
            "RabbitMQ",
            f"http://127.0.0.1:{MANAGEMENT_PORT}",
            f"http://127.0.0.1:{METRICS_PORT}",
            CpuMeter(rabbitmq_pids(folder).values),
            aiohttp.BasicAuth("guest", "guest"),
        )


@dataclass
class _Polling:
    name: str
    title: str
    path: str
    queues: int
    unit: str = "ms"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, ManagementDriver)
        url = (driver.metrics_url if self.path == _METRICS else driver.api_url) + self.path
        async with aiohttp.ClientSession(auth=driver.login, raise_for_status=True) as session:
            await driver.declare_up_to(session, self.queues)

            async def poll() -> None:
                async with session.get(url) as response:
                    await response.read()

            driver.cpu.start()
            latencies = await back_to_back(poll, seconds)
            driver.cpu.stop(len(latencies))
        return latencies.figures()["p50_ms"]


def management_patterns() -> list[ComparedWorkload]:
    return [
        _Polling(name + suffix, f"GET {path}, p50; {queues:,} queues", path, queues)
        for suffix, queues in _QUEUES_BY_SUFFIX.items()
        for name, path in _PATHS.items()
    ]
