"""Holds the state that the tasks of one stream session share."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused
from node.delivery.consumer_stream import ConsumerStream, SessionRequest
from node.delivery.liveness.heartbeats import SessionLiveness
from node.delivery.stream.owners import PartitionOwners
from node.store.metadata.partition_router import PartitionRouter

CLOSE_TIMEOUT_S = 2.0  # for each request that leaves the subscription or releases a partition


class StreamMember:
    """One consumer of a stream subscription, and the state of its contact with the leaders."""

    def __init__(
        self,
        request: SessionRequest,
        stream: ConsumerStream,
        router: PartitionRouter,
        owners: PartitionOwners,
        liveness: SessionLiveness,
    ) -> None:
        self.opened = request.opened
        self.consumer = request.consumer
        self.topic = request.topic  # replaced when partitions are added
        self.subscription = request.subscription  # replaced when it is altered
        self.stream = stream
        self.router = router
        self.owners = owners  # the operations that `router` runs on a leader
        self.relayed: set[int] = set()  # partitions whose leaders answer only through another node
        self._failing: set[int] = set()  # partitions whose error the consumer has received
        self._liveness = liveness

    @property
    def reaches_all_leaders(self) -> bool:
        """Whether every leader that it has contacted answers directly and without an error."""
        return not (self._failing or self.relayed)

    def lacks_leader(self, partition: int) -> bool:
        return partition not in self.relayed and self.router.lacks_leader(self.topic, partition)

    def silent_ms(self) -> int:
        """Returns the time since the consumer's last request."""
        assert self._liveness.heard_at is not None
        return int((self.router.running_clock.time() - self._liveness.heard_at) * 1000)

    def invalidate_heartbeat_keys(self) -> None:
        """Makes the node's next heartbeat ask again which timeouts it renews for this session."""
        self._liveness.invalidate_keys()

    def report_error(self, partition: int, refused: RequestRefused) -> None:
        """Sends a retriable error to the consumer once. Any other error ends the stream."""
        if not refused.error.retriable:
            self.stream.refuse(refused)
        elif partition not in self._failing:
            self._failing.add(partition)
            self.invalidate_heartbeat_keys()
            self.stream.send_status(partition, refused.error)

    def report_recovery(self, partition: int) -> None:
        """Withdraws the partition's error, if the consumer has received one."""
        if partition in self._failing:
            self._failing.remove(partition)
            self.stream.send_status(partition)
