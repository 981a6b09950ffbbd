"""Sends live messages to one other node, unless that node has no subscribers in their space.

A *live* message is never stored, and a *space* is one kind of subscription in one namespace. A
space that the node has reported as empty is *quiet*. A message that it misses is a *gap*.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.counters import NodeCounters
from node.messaging.live.link import OrderedLink, Parcel
from node.messaging.live.model import Counted, LiveMessage, Space, SpaceKind
from node.messaging.live.subscribers import size_of
from node.v1 import live_pb2 as pb

FORWARD = peer_method("live.forward", pb.LiveForwardRequest, pb.LiveForwardResponse)

# A node that reports a space as empty gets none of its messages for so long, unless it announces
# a subscriber. All nodes must agree on this.
QUIET_S = 1.0
# Messages wait so long for a node that does not answer. Their publishers do not.
SILENCE_S_MAX = 5.0

GAPS = peer_method("live.gaps", pb.LiveGaps, Empty)
ATTEMPT_S = 1.0
TOPICS_MAX = 256  # Further ones are reported as a gap in all topics of their namespace.
_PAUSE_S = 0.5
ALL_TOPICS = ""
# The kinds of space whose gaps are reported, each with its field in LiveGaps.
GAP_FIELDS = {
    SpaceKind.MQTT_QOS_1_2: "gaps",
    SpaceKind.CHANNELS: "channel_gaps",
    SpaceKind.SHARD_CHANNELS: "shard_channel_gaps",
}


@dataclass(slots=True, eq=False)
class _Forwarded(Parcel):
    message: LiveMessage
    done: Counted | None  # None once it has been called


class LiveLink(OrderedLink[_Forwarded, pb.LiveForwardRequest, pb.LiveForwardResponse]):
    """Forwards messages, and gives each publisher the node's number of deliveries. That is 0 if
    the node does not answer, although the message may still arrive."""

    def __init__(
        self, node_id: int, cluster: Cluster, counters: NodeCounters, tasks: TaskGroup
    ) -> None:
        super().__init__(node_id, cluster, tasks, FORWARD, SILENCE_S_MAX)
        self._cluster = cluster
        self._counters = counters
        self._gaps = GapReporter(node_id, cluster, tasks)
        self._quiet_until: dict[Space, float] = {}
        # Until when the answer to the request in flight may make spaces quiet. It is 0 if the
        # announcement of a subscriber has overtaken that answer.
        self._answer_valid_until = 0.0

    def is_quiet(self, space: Space) -> bool:
        """Returns whether the node has recently reported that it has no subscriber there."""
        return self._quiet_until.get(space, 0.0) > self._now()

    def accepts(self, message: LiveMessage) -> bool:
        """Returns whether to submit a message. For a long-silent node, it notes a gap instead."""
        if self.is_quiet(message.space):
            return False
        is_silent = self._cluster.silence_ms(self._node_id) >= SILENCE_S_MAX * 1000
        if is_silent:
            self._gaps.note(message, self._now())
        return not is_silent

    def subscriber_announced(self) -> None:
        self._quiet_until.clear()
        self._answer_valid_until = 0.0

    def submit(self, message: LiveMessage, done: Counted | None) -> None:
        """Queues a message, or drops it if the link is full. `done` gets the number of deliveries,
        or 0 at once if the node is not answering."""
        parcel = _Forwarded(size_of(message), self._now(), False, message, done)
        if not self.used_bytes:  # The node may have returned since the latest attempt.
            self.is_answered = True
        try:
            if not self._fits(parcel):
                return self._drop(parcel)
            self._waiting[self._node_id].append(parcel)
        except TaskGroupClosing:
            return self._drop(parcel)
        if not (self.is_answered and self._cluster.is_alive(self._node_id)):
            _report(parcel, 0)
        return None

    def _request(
        self, batch: Sequence[_Forwarded], token: bytes, sequence: int
    ) -> pb.LiveForwardRequest:
        self._answer_valid_until = self._now() + QUIET_S
        request = pb.LiveForwardRequest(
            sender_token=token, sequence=sequence, node_id=self._cluster.node_id
        )
        space = None
        for parcel in batch:
            message = parcel.message
            if message.space != space:  # Consecutive messages of one space share a section.
                space = message.space
                section = request.runs.add(kind=space.kind, namespace=space.namespace)
            section.topics.append(message.topic)
            section.data.append(message.data)
        return request

    def _answered(self, batch: Sequence[_Forwarded], response: pb.LiveForwardResponse) -> None:
        self._counters.live_forwarded_messages += len(batch)
        self._mark_quiet([batch[position] for position in response.in_empty_space])
        for parcel, count in zip(batch, response.counts, strict=True):
            self._end(parcel)
            if not count and parcel.message.on_unmatched is not None:
                parcel.message.rule_out_node()
            _report(parcel, count)

    def _unanswered(self, parcels: Sequence[_Forwarded], error: PeerError) -> None:
        for parcel in parcels:
            if self._is_overdue(parcel):
                self._drop(parcel)
            _report(parcel, 0)

    def _stopped(self, parcel: _Forwarded) -> None:
        self._drop(parcel)

    def _mark_quiet(self, parcels: Sequence[_Forwarded]) -> None:
        """Marks the spaces of these messages as quiet, and forgets the marks that have expired."""
        if parcels:
            now = self._now()
            self._quiet_until = {
                space: until for space, until in self._quiet_until.items() if until > now
            }
            for parcel in parcels:
                self._quiet_until[parcel.message.space] = self._answer_valid_until

    def _drop(self, parcel: _Forwarded) -> None:
        if self._end(parcel):
            self._counters.live_dropped_messages += 1
            self._gaps.note(parcel.message, parcel.queued_at)
        _report(parcel, 0)


def _report(parcel: _Forwarded, count: int) -> None:
    """Gives the publisher its number of deliveries, unless it already has one."""
    if (done := parcel.done) is not None:
        parcel.done = None
        done(count)


class GapReporter:
    """Tells another node which messages it has missed, so that its subscribers learn it.

    A Redis subscriber that stays connected expects every message, and so does one at MQTT's QoS 1
    or 2. A report is repeated until the node has it, and goes through other nodes if the link is
    cut.
    """

    def __init__(self, node_id: int, cluster: Cluster, tasks: TaskGroup) -> None:
        self._node_id = node_id
        self._cluster = cluster
        self._tasks = tasks
        self._now = asyncio.get_running_loop().time
        self._missed: dict[tuple[Space, str], float] = {}  # the latest time, by space and topic
        self._is_reporting = False

    def note(self, message: LiveMessage, published_at: float) -> None:
        if message.space.kind not in GAP_FIELDS:
            return
        key = message.space, message.topic
        if key not in self._missed and len(self._missed) >= TOPICS_MAX:
            key = message.space, ALL_TOPICS
        self._missed[key] = max(published_at, self._missed.get(key, published_at))
        if not self._is_reporting:
            with suppress(TaskGroupClosing):
                self._tasks.start(self._report(), name="live gaps")
                self._is_reporting = True

    async def _report(self) -> None:
        cluster = self._cluster
        try:
            while self._missed and self._node_id in cluster.peers:
                # The node itself is tried first, and then each other node as a relay.
                for via in sorted(cluster.peers, key=lambda one: one != self._node_id):
                    if cluster.is_alive(via) and await self._send(via):
                        break
                await asyncio.sleep(_PAUSE_S)
        finally:
            self._is_reporting = False

    async def _send(self, via: int) -> bool:
        sent = dict(self._missed)
        now = self._now()
        request = pb.LiveGaps(node_id=self._node_id)
        for (space, topic), at in sent.items():
            gaps = getattr(request, GAP_FIELDS[space.kind])
            gaps.add(namespace=space.namespace, topic=topic, age_ms=int((now - at) * 1000))
        try:
            await self._cluster.calls.ask(via, GAPS, request, timeout_s=2 * ATTEMPT_S)
        except PeerError:
            return False
        # Gaps that were noted during the call stay for the next report.
        self._missed = {key: at for key, at in self._missed.items() if sent.get(key) != at}
        return True
