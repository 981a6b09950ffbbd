"""Defines the workloads of `bench compare amqp-protocol`, which the Go client runs and times."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import perf_counter

from bench.compare.amqp_driver import AmqpDriver, ClientReport, DrivenQueue
from bench.compare.creation import Creation
from bench.compare.driver import NamedDriver
from bench.compare.workloads import BEFORE_KILL_RECORDS, ComparedWorkload, LeaderKill, WorkerDrain
from bench.queue_load import amqp_client

AMQP10_CLIENT = "go-amqp"
CONNECTIONS = 1_000
FAN_OUT_QUEUES = 100
# The client scans all unconfirmed messages for each confirmation. A larger window would therefore
# penalize the broker that confirms more often.
UNCONFIRMED_MAX = 1_000


class SinglePublish:
    name = "single"
    title = "One confirmed publish at a time, p50"
    unit = "ms"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver)
        async with driver.queue() as queue:
            return (await _publish(driver, queue, seconds, window=1)).p50_ms


class BulkPublish:
    name = "bulk"
    title = "Confirmed publishing"
    command = "publish"
    unit = "messages/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver)
        async with driver.queue() as queue:
            return (await _publish(driver, queue, seconds, UNCONFIRMED_MAX, self.command)).rate


class Amqp10Publish(BulkPublish):
    name = "bulk-1.0"
    title = "AMQP 1.0: confirmed publishing"
    command = "publish-1.0"
    client = AMQP10_CLIENT


class FanOut:
    """Sends single events to queues without consumers, so no broker can batch them."""

    name = "fan-out"
    title = f"One confirmed publish at a time to {FAN_OUT_QUEUES} queues"
    unit = "messages/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver)
        async with driver.exchange(FAN_OUT_QUEUES) as exchange:
            driver.cpu.start()
            report = await exchange.run("fan-out", seconds=seconds)
            driver.cpu.stop(report.messages)
            await exchange.run("check-bound", queues=FAN_OUT_QUEUES, messages=report.messages)
        return report.rate


class AmqpLeaderKill(LeaderKill):
    """The publisher is connected to a follower, so it does not have to reconnect."""

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, AmqpDriver)
        async with driver.queue() as queue:
            follower = next(url for url in driver.nodes.urls if url != queue.url)
            async with amqp_client(follower) as client:
                for _ in range(BEFORE_KILL_RECORDS):
                    await client.send(queue.name.encode())
                began = perf_counter()
                await driver.nodes.kill(queue.url)
                await client.send(queue.name.encode())
                outage_ms = 1000 * (perf_counter() - began)
            await driver.nodes.restart(queue.url)
        return outage_ms


async def _publish(
    driver: AmqpDriver, queue: DrivenQueue, seconds: float, window: int, command: str = "publish"
) -> ClientReport:
    driver.cpu.start()
    report = await queue.run(command, seconds=seconds, window=window)
    driver.cpu.stop(report.messages)
    return report


@dataclass
class AmqpDrain(WorkerDrain):
    unit: str = "messages/s"
    kind: str = ""
    suffix: str = ""  # of the commands of another AMQP version

    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        assert isinstance(driver, AmqpDriver)
        async with filled_queue(driver, jobs, kind=self.kind, suffix=self.suffix) as queue:
            driver.cpu.start()
            report = await self.consume(queue, jobs)
            driver.cpu.stop(jobs)
        return report.messages, report.seconds

    async def consume(self, queue: DrivenQueue, jobs: int) -> ClientReport:
        assert self.prefetch is not None
        return await queue.run(
            f"consume{self.suffix}", messages=jobs, workers=self.workers, prefetch=self.prefetch
        )


@dataclass
class Amqp10Drain(AmqpDrain):
    suffix: str = "-1.0"
    client: str = AMQP10_CLIENT


class PollingDrain(AmqpDrain):
    async def consume(self, queue: DrivenQueue, jobs: int) -> ClientReport:
        return await queue.run("get", messages=jobs)


def one_consumer() -> AmqpDrain:
    return AmqpDrain("large-window", "Consume and ack, prefetch 100", 1, 100)


def sixteen_workers() -> AmqpDrain:
    return AmqpDrain("16-workers", "Consume and ack, 16 workers, prefetch 1", 16, 1)


def amqp_workloads() -> list[ComparedWorkload]:
    limits = "Consume and ack, 16 workers, prefetch 1, delivery limit and TTL"
    return [
        SinglePublish(),
        BulkPublish(),
        one_consumer(),
        sixteen_workers(),
        AmqpDrain("16-workers-limits", limits, 16, 1, kind="limited"),
        PollingDrain("get", "basic.get and ack", 1, None),
        Amqp10Publish(),
        Amqp10Drain("consume-1.0", "AMQP 1.0: consume and accept, credit 100", 1, 100),
        FanOut(),
        AmqpLeaderKill(),
        Creation("queues"),  # It comes last, because RabbitMQ can hang after it.
    ]


@asynccontextmanager
async def filled_queue(
    driver: AmqpDriver, messages: int, *, kind: str = "", suffix: str = ""
) -> AsyncIterator[DrivenQueue]:
    async with driver.queue(kind=kind) as queue:
        await queue.run(f"publish{suffix}", messages=messages, window=UNCONFIRMED_MAX)
        yield queue


async def hold_connections(driver: AmqpDriver, connections: int = CONNECTIONS) -> ClientReport:
    """Sends messages to consumers that each have a connection to the same node."""
    async with driver.queue() as queue:
        return await queue.run("hold", workers=connections, prefetch=10, window=UNCONFIRMED_MAX)
