"""Tells another node which acknowledged messages it has missed, so that its subscribers learn it.

Only MQTT's QoS 1 and 2 promise a delivery, so gaps in other spaces are not reported.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.messaging.live.model import LiveMessage, SpaceKind
from node.v1 import live_pb2 as pb

GAPS = peer_method("live.gaps", pb.LiveGaps, Empty)
ATTEMPT_S = 1.0
TOPICS_MAX = 256  # Further ones are reported as a gap in all topics of their namespace.
_PAUSE_S = 0.5


class GapReporter:
    """Repeats its report until the node has it, and sends it through others if the link is cut."""

    def __init__(self, node_id: int, cluster: Cluster, tasks: TaskGroup) -> None:
        self._node_id = node_id
        self._cluster = cluster
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._missed: dict[tuple[str, str], float] = {}  # the latest time, by namespace and topic
        self._is_reporting = False

    def note(self, message: LiveMessage, published_at: float) -> None:
        if message.space.kind is not SpaceKind.MQTT_QOS_1_2:
            return
        key = message.space.namespace, message.topic
        if key not in self._missed and len(self._missed) >= TOPICS_MAX:
            key = message.space.namespace, ""
        self._missed[key] = max(published_at, self._missed.get(key, published_at))
        if not self._is_reporting:
            with suppress(TaskGroupClosing):
                self._tasks.start(self._report(), name="live gaps")
                self._is_reporting = True

    async def _report(self) -> None:
        cluster = self._cluster
        try:
            while self._missed and self._node_id in cluster.peers:
                for via in sorted(cluster.peers, key=lambda one: one != self._node_id):
                    if cluster.is_alive(via) and await self._send(via):
                        break
                await asyncio.sleep(_PAUSE_S)
        finally:
            self._is_reporting = False

    async def _send(self, via: int) -> bool:
        sent, now, request = dict(self._missed), self._now(), pb.LiveGaps(node_id=self._node_id)
        for (namespace, topic), at in sent.items():
            request.gaps.add(namespace=namespace, topic=topic, age_ms=int((now - at) * 1000))
        try:
            await self._cluster.calls.ask(via, GAPS, request, timeout_s=2 * ATTEMPT_S)
        except PeerError:
            return False
        self._missed = {key: at for key, at in self._missed.items() if sent.get(key) != at}
        return True
