"""Reads the metrics of open transactions from the coordinators and partitions that a node leads."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import Metric

from node.server.observability.families import gauge
from node.server.observability.subscription_metrics import OTHERS
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import blocking_transaction

STALLED_TOPICS_MAX = 200


class TransactionSums:
    """A topic has series only while a transaction holds back one of its partitions."""

    def __init__(self) -> None:
        self._open = self._oldest_ms = 0
        self._withheld: Counter[str] = Counter()
        self._stalled_ms: dict[str, int] = {}

    def add(self, local: LocalReplica, topic: str) -> int:
        """Returns how many rows it has read."""
        if not local.store.leader_term:
            return 0
        if (blocking := blocking_transaction(local)) is not None:
            self._withheld[topic] += blocking.withheld_records
            self._stalled_ms[topic] = max(self._stalled_ms.get(topic, 0), blocking.age_ms)
        table = local.store.machine.coordinator
        if table.due_ms:
            started_ms = min(table.row(key).transaction.started_ms for key in table.due_ms)
            self._oldest_ms = max(self._oldest_ms, local.store.stamp().wall_time_ms - started_ms)
            self._open += len(table.due_ms)
        return len(table.due_ms)

    def families(self) -> Iterator[Metric]:
        yield gauge(
            "open_transactions",
            "Transactions of the coordinators on this node that have not ended in all partitions.",
            self._open,
        )
        yield gauge(
            "transaction_oldest_open_seconds",
            "Age of the oldest open transaction of the coordinators on this node.",
            self._oldest_ms / 1000,
        )
        ages = self._stalled_ms
        shown = set(heapq.nlargest(STALLED_TOPICS_MAX, ages, key=ages.__getitem__))
        groups = {topic: [topic] for topic in sorted(shown)}
        if others := [topic for topic in ages if topic not in shown]:
            groups[OTHERS] = others
        yield gauge(
            "topic_withheld_records",
            "Records in or behind open transactions, in the partitions that this node leads.",
            {label: sum(self._withheld[t] for t in topics) for label, topics in groups.items()},
            "topic",
        )
        yield gauge(
            "topic_oldest_transaction_seconds",
            "Age of the oldest transaction that holds back a partition that this node leads.",
            {label: max(ages[t] for t in topics) / 1000 for label, topics in groups.items()},
            "topic",
        )
