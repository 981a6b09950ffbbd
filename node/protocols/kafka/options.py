"""Holds the node settings that the Kafka adapter needs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaOptions:
    """Configures the Kafka port of one node. Its broker id is its node id."""

    node_id: int
    advertised: str
    wall_ms: Callable[[], int]
    creates_topics: bool = True
    default_partitions: int = 1
