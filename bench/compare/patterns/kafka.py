"""Defines the pattern of Kafka's offset commits."""

from __future__ import annotations

from dataclasses import dataclass

from bench.compare.driver import KafkaProtocolDriver, NamedDriver
from bench.compare.patterns.sizes import UNIT, threaded_rate
from bench.compare.workloads import ComparedWorkload


@dataclass
class _Commits:
    name: str
    title: str
    partitions: int
    unit: str = UNIT

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        async with driver.committer(self.partitions) as commit:
            return await threaded_rate([commit], seconds, driver.cpu)


def kafka_patterns() -> list[ComparedWorkload]:
    return [
        _Commits("commit", "Kafka offset commit; 1 partition", 1),
        _Commits("commit-large", "Kafka offset commit; 50 partitions", 50),
    ]
