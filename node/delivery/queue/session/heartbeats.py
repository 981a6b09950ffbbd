"""Tells the leaders of a queue session's partitions that its consumer is alive."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from node.delivery.liveness.heartbeats import HEARTBEAT_S, SessionLiveness, TimeoutKeys
from node.delivery.liveness.timeouts import queue_session_key
from node.delivery.queue.session.node_link import NodeLink
from node.delivery.queue.session.served_partition import ServedPartition
from node.delivery.queue.session.settlements import SettlementForwarder
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import consume_pb2 as own

_FORWARD_S_MAX = 3 * HEARTBEAT_S  # After this time, a heartbeat is no longer relayed.


@dataclass(eq=False)
class SessionHeartbeats:
    """Relies on the node's heartbeats while every partition is attached to its current leader.

    Otherwise it forwards the consumer's own heartbeats over the links or through another node. A
    session that `is_shared` has no remote consumer, and is alive for as long as it runs.
    """

    router: PartitionRouter
    settling: SettlementForwarder
    consumer: own.OpenConsumer
    partitions: Mapping[int, ServedPartition]
    links: Mapping[int, NodeLink]  # by node id
    is_shared: bool

    def __post_init__(self) -> None:
        self._now = self.router.running_clock.time
        self._forwarded_at = self._now()
        self._unrelayed: list[ServedPartition] = []  # Their last heartbeat went only over a link.
        self._urgent_after_s = self.consumer.session_timeout_ms / 2000  # half of the timeout
        heard_at = None if self.is_shared else self._forwarded_at
        self.liveness = SessionLiveness(self._find_keys, self._forward, heard_at, self._follow)

    def note_request(self) -> None:
        """Counts a request as a heartbeat. After a long silence, it is forwarded at once."""
        liveness = self.liveness
        if liveness.heard_at is None:
            return
        now = self._now()
        silent_s = now - liveness.heard_at
        liveness.hear(now)
        silent_s_max = self._urgent_after_s if liveness.keys else 2 * HEARTBEAT_S
        if silent_s > silent_s_max:
            self._forward()

    def _find_keys(self) -> TimeoutKeys | None:
        """Returns each partition's leader with the key of the session's timeout there, or None
        unless all partitions are linked."""
        consumer = self.consumer
        keys = []
        for partition, served in self.partitions.items():
            if served.leadership is None or not self._is_linked(served):
                return None
            key = queue_session_key(consumer.subscription_id, partition, consumer.session_id)
            node_id, _ = served.leadership
            keys.append((node_id, key))
        return keys

    def _is_linked(self, served: ServedPartition) -> bool:
        """Returns whether a link reaches the partition's current leader."""
        is_current = served.leadership == self.router.leadership(served.group_id)
        return served.is_answered and is_current and self.router.reaches_leader(served.group_id)

    def _forward(self) -> None:
        """Sends the latest heartbeat over each link, and relays it to leaders without a link."""
        now = self._now()
        heard_at = now if self.liveness.heard_at is None else self.liveness.heard_at
        if now - heard_at > _FORWARD_S_MAX:
            return
        silent_ms = int(1000 * (now - heard_at))
        if heard_at > self._forwarded_at:
            self._forwarded_at = now
            self._unrelayed = list(self.partitions.values())
            for link in self.links.values():
                link.send(alive=own.ConsumerAlive(silent_ms=silent_ms))
        # A link is found broken only after a while, so the last heartbeat may have been lost.
        self._unrelayed = [one for one in self._unrelayed if not self._relay(one, silent_ms)]

    def _relay(self, served: ServedPartition, silent_ms: int) -> bool:
        """Relays a heartbeat unless the link reaches the leader, and returns whether it did."""
        if self._is_linked(served):
            return False
        self.settling.relay_heartbeat(served.group_id, self.consumer, silent_ms)
        self._leave_replaced_leader(served)
        return True

    def _follow(self) -> None:
        """Ends the links to leaders that are down and have been replaced."""
        for served in self.partitions.values():
            node_id, _ = served.leadership or (0, 0)
            if node_id and self.router.failovers.has_failed_over(served.group_id, node_id):
                self.links[node_id].task.cancel()

    def _leave_replaced_leader(self, served: ServedPartition) -> None:
        """Ends the link to a replaced leader that has not detached the consumer.

        One that still answers has until the next heartbeat to do so, because the link may serve
        other partitions too.
        """
        former = served.leadership
        current = self.router.leadership(served.group_id)
        if not (former and current):
            return
        former_node, _ = former
        current_node, _ = current
        if former_node == current_node:
            return
        if served.replaced == former or not self.router.reaches(former_node):
            self.links[former_node].task.cancel()
        served.replaced = former
