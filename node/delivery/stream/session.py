"""Serves a consumer of a stream subscription. Runs on the node that holds its connection.

The session handles the consumer's requests, and owns the tasks of these parts:

    AssignmentPoller    asks the coordinator which partitions the consumer should own
    HeldPartitions      acquires those from their leaders, and releases the others
    StreamFeed          sends the records of the owned partitions
    StreamCommits       forwards the consumer's commits to the leaders
    StreamRetries       reports failed records to the leaders, and times their retries
    OwnershipRenewal    keeps the ownership from expiring

While nothing changes, the node's heartbeats (liveness/heartbeats.py) renew the session, and neither
the poller nor the renewal runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from cluster.tasks import TaskGroup
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.consumer_stream import ConsumerSession, ConsumerStream, SessionRequest
from node.delivery.liveness.heartbeats import NodeHeartbeats, SessionLiveness, TimeoutKeys
from node.delivery.stream.assignment_poller import AssignmentPoller
from node.delivery.stream.commits import StreamCommits
from node.delivery.stream.failure_leader import FailureLeader
from node.delivery.stream.feed import StreamFeed
from node.delivery.stream.held_partitions import HeldPartitions
from node.delivery.stream.member import StreamMember
from node.delivery.stream.owners import PartitionOwners
from node.delivery.stream.renewal import OwnershipRenewal
from node.delivery.stream.retries import StreamRetries
from node.log.read.positions import PositionService
from node.log.read.service import ReadService
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import read_only_refusal
from quorumq.v1 import messaging_pb2 as pb


class StreamSession(ConsumerSession):
    """One Consume call on a stream subscription. All of its tasks end with the call."""

    def __init__(
        self,
        request: SessionRequest,
        stream: ConsumerStream,
        router: PartitionRouter,
        owners: PartitionOwners,
        failures: FailureLeader,
        reading: ReadService,
        positions: PositionService,
        heartbeats: NodeHeartbeats,
    ) -> None:
        super().__init__(request, stream, router)
        self._positions = positions
        self._heartbeats = heartbeats
        now = router.running_clock.time()
        self._liveness = SessionLiveness(self._heartbeat_keys, self._contact_leaders, heard_at=now)
        self._member = StreamMember(request, stream, router, owners, self._liveness)
        self._feed = StreamFeed(request, stream, reading)
        self._commits = StreamCommits(stream, self._feed, self._tasks, self._commit_one)
        self._retries = StreamRetries(self._member, self._feed, failures, self._tasks)
        self._held = HeldPartitions(self._member, self._feed, self._retries, self._tasks)
        self._poller = AssignmentPoller(self._member, self._held)
        self._renewal = OwnershipRenewal(self._member, self._held, self._retries)

    def set_paused(self, is_paused: bool) -> None:
        """Stops or resumes the deliveries and the retries, so that a pause uses no attempts."""
        self._feed.suspend(is_paused)
        self._retries.wake()

    def _start(self, tasks: TaskGroup, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        polling = tasks.start(self._poller.run(), name="poll assignment")
        tasks.start(self._handle_requests(requests, polling), name="requests")
        tasks.start(self._held.acquire_assigned(), name="acquire")
        tasks.start(self._follow_added_partitions(), name="growth")
        tasks.start(self._feed.run(tasks), name="feed")
        tasks.start(self._renewal.run_direct(), name="renew")
        tasks.start(self._renewal.run_relayed(), name="renew relayed")
        self._heartbeats.add(self._liveness)

    def _stop(self) -> None:
        self._heartbeats.remove(self._liveness)
        self._feed.stop()
        super()._stop()

    async def _handle_requests(
        self, requests: AsyncIterator[pb.ConsumeRequest], polling: asyncio.Task[None]
    ) -> None:
        try:
            async for request in requests:
                self._liveness.hear(self._router.running_clock.time())
                match request.WhichOneof("command"):
                    case "commit":
                        await self._commits.add(request.commit)
                    case "failures":
                        await self._retries.add(request.failures)
                    case "close":
                        polling.cancel()
                        await self._close()
                        break
                    case "settle":
                        text = "a subscription of kind STREAM has no leases: commit a position"
                        raise bad_request("settle", text)
                    case _:
                        self._control_flow(request, self._feed)
        except RequestRefused as refused:
            self._stream.refuse(refused)
        await self._commits.all_answered()
        self._stream.end()

    async def _commit_one(self, commit: pb.CommitPosition) -> pb.CommitResult:
        request = pb.CommitRequest(
            topic=self._topic.name,
            topic_id=self._topic.topic_id,
            subscription=self._member.subscription.name,
            subscription_id=self._consumer.subscription_id,
            positions=[commit],
        )
        try:
            return (await self._positions.commit(request, self._stream.call)).results[0]
        except RequestRefused as refused:
            return pb.CommitResult(partition=commit.partition, error=refused.error)

    async def _close(self) -> None:
        """Leaves the subscription, so that others can take over before the session timeout."""
        commit_deadline = Deadline(self._consumer.session_timeout_ms / 1000)
        self._stream.close()
        self._held.stop_acquiring()
        await self._poller.leave()
        await self._held.release_all(self._commits, commit_deadline)

    async def _follow_added_partitions(self) -> None:
        async for topic, added in self._router.growths(self._topic):
            self._topic_grew(topic, added, self._feed)
            self._member.topic = topic
            self._member.invalidate_heartbeat_keys()
            self._feed.request = self._feed.request._replace(topic=topic)

    def _heartbeat_keys(self) -> TimeoutKeys | None:
        """Returns the timeouts that the node's heartbeats renew for this session. After None, they
        call `_contact_leaders` instead."""
        if not self._is_steady():
            return None
        membership = self._poller.heartbeat_keys()
        if membership is None:
            return None
        ownerships = self._renewal.heartbeat_keys()
        if ownerships is None:
            return None
        return membership + ownerships

    def _is_steady(self) -> bool:
        """Returns whether the session has no failure and no change in the catalog to handle."""
        catalog = self._router.catalog
        subscription = catalog.subscription_by_id(self._consumer.subscription_id)
        return (
            self._member.reaches_all_leaders
            and not self._held.reclaiming()
            and subscription == self._member.subscription
            and read_only_refusal(catalog, self._topic.number) is None
        )

    def _contact_leaders(self) -> None:
        self._poller.poll_soon()
        self._renewal.renew_soon()
