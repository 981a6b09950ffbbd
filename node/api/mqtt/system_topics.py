"""Serves the figures of the whole cluster below `$SYS/broker/`, under Mosquitto's names.

They are never stored. A node collects them from the others only while it has subscribers.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from math import exp, inf

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.filters.topic_filters import matches_topic
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.messaging.mqtt.retained.service import RetainedMessages
from node.store.metadata.catalog import TopicCatalog
from node.v1.mqtt_topics_pb2 import MqttNodeCounts
from quorumq import __version__

INTERVAL_S = 10.0
PREFIX = "$SYS/broker/"

_COUNTS = peer_method("mqtt.counts", Empty, MqttNodeCounts)
_ANSWER_TIMEOUT_S = 2.0
_FRESH_S = 1.0  # New subscribers share figures of this age.
_LOAD_MINUTES = (1, 5, 15)
# _SUMS and _LOADS map topics to fields of MqttCounts. A sum is the total of all nodes. A load is
# its increase per minute, averaged over each of _LOAD_MINUTES.
_SUMS = {
    "clients/connected": "clients",
    "clients/active": "clients",
    "subscriptions/count": "subscriptions",
    "messages/received": "received_packets",
    "messages/sent": "sent_packets",
    "bytes/received": "received_bytes",
    "bytes/sent": "sent_bytes",
    "publish/messages/received": "received_messages",
    "publish/messages/sent": "sent_messages",
    "publish/messages/dropped": "dropped_messages",
}
_LOADS = {
    "connections": "connects",
    "messages/received": "received_packets",
    "messages/sent": "sent_packets",
    "bytes/received": "received_bytes",
    "bytes/sent": "sent_bytes",
    "publish/received": "received_messages",
    "publish/sent": "sent_messages",
    "publish/dropped": "dropped_messages",
}
_AVERAGES = {
    f"load/{name}/{minutes}min": (field_name, minutes)
    for name, field_name in _LOADS.items()
    for minutes in _LOAD_MINUTES
}
_OTHERS = (
    *("version", "uptime", "retained messages/count"),
    *("clients/total", "clients/disconnected", "clients/inactive"),
)
TOPICS = frozenset(PREFIX + name for name in (*_SUMS, *_AVERAGES, *_OTHERS))

Figures = dict[str, bytes]  # payloads by topic


@dataclass(slots=True)
class MqttCounts:
    """Counts the MQTT clients of one node. All but the first three fields only rise."""

    clients: int = 0
    persistent_clients: int = 0
    subscriptions: int = 0
    connects: int = 0
    received_packets: int = 0
    sent_packets: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    received_messages: int = 0
    sent_messages: int = 0
    dropped_messages: int = 0


def matches_figures(topic_filter: str) -> bool:
    is_system = topic_filter.startswith("$SYS/")
    return is_system and any(matches_topic(topic_filter, topic) for topic in TOPICS)


class SystemTopics:
    """Sums the MqttCounts of the nodes that answer. Callers check their subscribers' rights."""

    def __init__(
        self, cluster: Cluster, catalog: TopicCatalog, retained: RetainedMessages, tasks: TaskGroup
    ) -> None:
        self.counts = MqttCounts()
        self._cluster = cluster
        self._catalog = catalog
        self._retained = retained
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._started_at = self._now()
        self._collected_at = -inf
        self._collecting = asyncio.Lock()
        self._by_node: dict[int, Counter[str]] = {}  # each node's counts at `_collected_at`
        self._averages: dict[str, float] = {}  # by key of _AVERAGES
        self._figures: Figures = {}
        self._watchers: dict[Callable[[Figures], None], None] = {}
        self._task: asyncio.Task[None] | None = None  # runs `_report` while there are watchers
        cluster.calls.serve(_COUNTS, self._serve_counts)

    def watch(self, watcher: Callable[[Figures], None]) -> None:
        """Passes all figures to the watcher once per interval, until `unwatch`."""
        self._watchers[watcher] = None
        with suppress(TaskGroupClosing):
            self._task = self._task or self._tasks.start(self._report(), name="mqtt figures")

    def unwatch(self, watcher: Callable[[Figures], None]) -> None:
        self._watchers.pop(watcher, None)
        if self._task is not None and not self._watchers:
            self._task.cancel()
            self._task = None

    async def current(self) -> Figures:
        async with self._collecting:
            if self._now() - self._collected_at >= _FRESH_S:
                figures = await self._collect()
                self._figures = {PREFIX + name: str(one).encode() for name, one in figures.items()}
            return self._figures

    async def _report(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.current()
            for watcher in list(self._watchers):
                watcher(self._figures)
                await asyncio.sleep(0)

    async def _collect(self) -> dict[str, int | str]:
        figures: dict[str, int | str] = {"version": f"quorumq version {__version__}"}
        # Each namespace has its own retained messages, and only the default one's are counted.
        with suppress(RequestRefused):
            page = await self._retained.page("default", PREFIX, Deadline(_ANSWER_TIMEOUT_S))
            figures["retained messages/count"] = page.total_count
        by_node = await self._ask_nodes()
        self._update_averages(by_node)
        totals = sum(by_node.values(), Counter[str]())
        offline = max(self._catalog.filters.count_sessions(None) - totals["persistent_clients"], 0)
        figures["uptime"] = f"{self._now() - self._started_at:.0f} seconds"
        figures["clients/total"] = totals["clients"] + offline
        figures["clients/disconnected"] = figures["clients/inactive"] = offline
        figures.update((name, totals[field_name]) for name, field_name in _SUMS.items())
        figures.update((name, f"{self._averages.get(name, 0):.2f}") for name in _AVERAGES)
        return figures

    async def _ask_nodes(self) -> dict[int, Counter[str]]:
        cluster = self._cluster
        by_node: dict[int, Counter[str]] = {}

        async def ask(node_id: int) -> None:
            if answer := await cluster.calls.try_ask(node_id, _COUNTS, Empty(), _ANSWER_TIMEOUT_S):
                by_node[node_id] = Counter(dict(answer.counts))

        await ask_each([cluster.node_id, *filter(cluster.is_alive, cluster.peers)], ask)
        return by_node

    def _update_averages(self, by_node: dict[int, Counter[str]]) -> None:
        """Updates the exponential moving averages of the rates per minute. Increases are computed
        per node, because a node that restarts counts from zero again."""
        added = Counter[str]()
        for node_id, counts in by_node.items():
            previous = self._by_node.get(node_id, counts)
            added += counts - previous  # Counter drops negative differences.
        elapsed_minutes = (self._now() - self._collected_at) / 60
        if self._by_node:
            for name, (field_name, minutes) in _AVERAGES.items():
                rate = added[field_name] / elapsed_minutes
                former = self._averages.get(name, rate)
                decay = exp(-elapsed_minutes / minutes)
                self._averages[name] = rate + (former - rate) * decay
        self._by_node = by_node
        self._collected_at = self._now()

    async def _serve_counts(self, _request: Empty) -> MqttNodeCounts:
        return MqttNodeCounts(counts=asdict(self.counts))
