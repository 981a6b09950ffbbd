"""Presents a quorumq cluster with Kafka listeners in the same way as a Kafka cluster."""

from __future__ import annotations

from bench.cluster import MeasuredCluster
from bench.usage import peak_rss_mb


class ListenerNodes:
    """Implements KafkaNodes. A broker id is a node id."""

    def __init__(self, cluster: MeasuredCluster) -> None:
        self._cluster = cluster
        self._killed_rss_mb = 0.0

    @property
    def bootstrap(self) -> str:
        return ",".join(self._cluster.kafka_endpoints.values())

    @property
    def peak_rss_mb(self) -> float:
        return max(self._killed_rss_mb, *map(peak_rss_mb, self._cluster.pids.values()))

    def pids(self) -> list[int]:
        return list(self._cluster.pids.values())

    async def kill(self, broker_id: int) -> None:
        self._killed_rss_mb = self.peak_rss_mb
        await self._cluster.kill(broker_id)

    async def restart(self, broker_id: int) -> None:
        await self._cluster.start(broker_id)
        await self._cluster.ready(broker_id)
