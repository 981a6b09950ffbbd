"""Defines the workloads of `bench compare activemq-protocol`, which the Java client times."""

from __future__ import annotations

from bench.compare.activemq_driver import JmsDriver
from bench.compare.driver import NamedDriver
from bench.compare.workloads import ComparedWorkload, WorkerDrain

PRODUCERS = 64


class PersistentSending:
    name = "64-producers"
    title = f"Persistent sends from {PRODUCERS} connections"
    unit = "messages/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, JmsDriver)
        async with driver.queue() as queue:
            driver.cpu.start()
            sent, took_s = await queue.run("produce", PRODUCERS, round(1000 * seconds))
            driver.cpu.stop(sent)
            await queue.run("consume", sent)  # This fails unless each was stored once.
        return sent / took_s


class JmsDrain(WorkerDrain):
    """One consumer has the client's default prefetch and acknowledges automatically."""

    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        assert isinstance(driver, JmsDriver)
        async with driver.queue() as queue:
            await queue.run("fill", jobs)
            driver.cpu.start()
            timed = await queue.run("consume", jobs)
            driver.cpu.stop(jobs)
            return timed


class JmsWorkers(WorkerDrain):
    """Each consumer has a connection, a listener and a prefetch, and acknowledges automatically."""

    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        assert isinstance(driver, JmsDriver)
        assert self.prefetch is not None
        async with driver.queue() as queue:
            await queue.run("fill", jobs)
            driver.cpu.start()
            timed = await queue.run("work", jobs, self.workers, self.prefetch)
            driver.cpu.stop(jobs)
            return timed


def activemq_workloads() -> list[ComparedWorkload]:
    return [
        PersistentSending(),
        JmsDrain("consume", "Receive with automatic acknowledgement", 1, None, "messages/s"),
        JmsWorkers("16-workers", "16 consumers, prefetch 1", 16, 1, "messages/s"),
    ]
