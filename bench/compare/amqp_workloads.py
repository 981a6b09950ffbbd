"""Defines the workloads of `bench compare amqp-protocol`, which the Go client runs and times."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.compare.amqp_driver import AmqpDriver, ClientReport, DrivenQueue
from bench.compare.driver import NamedDriver
from bench.compare.workloads import ComparedWorkload, WorkerDrain

CONNECTIONS = 1_000
# The client scans all unconfirmed messages for each confirmation. A larger window would therefore
# penalize the broker that confirms more often.
UNCONFIRMED_MAX = 1_000


class SinglePublish:
    title = "One confirmed publish at a time, p50"
    unit = "ms"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver)
        async with driver.queue() as queue:
            return (await queue.run("publish", seconds=seconds, window=1)).p50_ms


class BulkPublish:
    title = "Confirmed publishing"
    unit = "messages/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver)
        async with driver.queue() as queue:
            return (await queue.run("publish", seconds=seconds, window=UNCONFIRMED_MAX)).rate


class AmqpDrain(WorkerDrain):
    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        assert isinstance(driver, AmqpDriver)
        async with filled_queue(driver, jobs) as queue:
            report = await self.consume(queue, jobs)
        return report.messages, report.seconds

    async def consume(self, queue: DrivenQueue, jobs: int) -> ClientReport:
        assert self.prefetch is not None
        return await queue.run(
            "consume", messages=jobs, workers=self.workers, prefetch=self.prefetch
        )


def one_consumer() -> AmqpDrain:
    return AmqpDrain("Consume and ack, prefetch 100", 1, 100, "messages/s")


def sixteen_workers() -> AmqpDrain:
    return AmqpDrain("Consume and ack, 16 workers, prefetch 1", 16, 1, "messages/s")


def amqp_workloads() -> list[ComparedWorkload]:
    return [SinglePublish(), BulkPublish(), one_consumer(), sixteen_workers()]


@asynccontextmanager
async def filled_queue(driver: AmqpDriver, messages: int) -> AsyncIterator[DrivenQueue]:
    async with driver.queue() as queue:
        await queue.run("publish", messages=messages, window=UNCONFIRMED_MAX)
        yield queue


async def hold_connections(driver: AmqpDriver, connections: int = CONNECTIONS) -> ClientReport:
    """Sends messages to consumers that each have a connection to the same node."""
    async with driver.queue() as queue:
        return await queue.run("hold", workers=connections, prefetch=10, window=UNCONFIRMED_MAX)
