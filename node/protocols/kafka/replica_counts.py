"""Translates the number of replicas that a Kafka client asks for.

Kafka keeps serving a partition with one replica left, but Raft needs a majority. An even number of
replicas therefore survives no more failures than the odd number below it.
"""

from __future__ import annotations

from node.api.topics.topology import REPLICATION_FACTOR_MAX
from node.protocols.kafka.errors import KafkaCode, KafkaRefused


def odd_factor(asked: int, active_nodes: int) -> int:
    """Rounds an even factor up. Raises KafkaRefused if the cluster is too small for that."""
    if asked % 2 or asked > REPLICATION_FACTOR_MAX:
        return asked
    if asked >= active_nodes:
        advice = f"rounding up to {asked + 1} needs as many active nodes, not {active_nodes}"
        raise even_refusal(asked, f"{advice}. Ask for an odd number or the default, or add nodes")
    return asked + 1


def even_refusal(asked: int, advice: str) -> KafkaRefused:
    why = f"a partition needs a majority of its replicas, so {asked} survive no more failures"
    return KafkaRefused(KafkaCode.INVALID_REPLICATION_FACTOR, f"{why} than {asked - 1}; {advice}")
