"""Defines the patterns of JMS, which `activemq/src/JmsPatterns.java` runs and times."""

from __future__ import annotations

from dataclasses import dataclass

from bench.compare.activemq_driver import JmsDriver
from bench.compare.driver import NamedDriver
from bench.compare.patterns.sizes import SIZES, UNIT, Size
from bench.compare.workloads import ComparedWorkload

_TITLES = {
    "request-temporary": "JMS request with a new temporary queue",
    "request-selector": "JMS request with a selector for its reply",
    "reopen": "Open and close a JMS consumer",
    "commit-forward": "Transacted JMS receive and send",
}


@dataclass
class _JmsPattern:
    name: str
    title: str
    command: str
    size: Size
    unit: str = UNIT

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, JmsDriver)
        numbers = (self.size.clients, self.size.body_bytes, round(1000 * seconds))
        async with driver.queue() as queue:
            driver.cpu.start()
            operations, took_s = await queue.run(self.command, *numbers)
            driver.cpu.stop(operations)
        return operations / took_s


def jms_patterns() -> list[ComparedWorkload]:
    return [
        _JmsPattern(command + size.suffix, f"{title}; {size.label}", command, size)
        for command, title in _TITLES.items()
        for size in SIZES
    ]
