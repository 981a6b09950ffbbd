"""Serves Pull, which leases records to callers that keep no stream.

Without a stream, nothing tells the broker that a response was lost. Each request therefore has its
own session, which is named after the caller's session id and the request id, and ends with its last
lease. For example, request `7` of the session `worker` leases its records to the session
`worker/7`. A repeat through any node finds that session, and gets the same records.

With a session timeout, request `8` also renews the leases of all sessions that begin with
`worker/`. That timeout is stored as their deadline, so it survives a leader change.

This module checks the request and builds the response. pull_search.py chooses the partition and
waits for records, and leader/pull_leasing.py leases them.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.delivery.consumer_stream import check_session_timeout, requested_partitions
from node.delivery.queue.session.partition_pulls import PartitionPulls
from node.delivery.queue.session.pull_search import PullSearch, has_result
from node.delivery.queue.session.supply_feed import DemandPools
from node.delivery.selectors import check_selector
from node.log.read.request import accepts_zstd, check_message_bytes
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import (
    QueueSettings,
    check_lease,
)
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

RECORDS_MAX = 10_000
ANSWER_BYTES_MAX = 4 << 20  # More would stall the node. The first batch may be larger.
WAIT_MS_MAX = 60_000
LEASE_MS = 30_000  # for a subscription whose leases last as long as the session
_ID_BYTES_MAX = 200


@dataclass(eq=False)
class PullService:
    """Runs a PullSearch for each request, and ends their waits when the node begins to stop."""

    pulls: PartitionPulls
    pools: DemandPools
    tasks: TaskGroup
    draining: asyncio.Event  # It is set when the node begins to stop.

    def __post_init__(self) -> None:
        self._searches: dict[PullSearch, None] = {}
        self.tasks.start(self._follow_draining(), name="end long polls")

    async def pull(
        self,
        topic: Topic,
        subscription: Subscription,
        pull: pb.PullRequest,
        session_id: str,
        call: Call,
    ) -> wire.PullResponse:
        """Returns records of one partition, or none if the wait ends first. Raises RequestRefused
        if the request is invalid or no partition answers, and NODE_DRAINING instead of waiting on a
        node that is stopping."""
        settings = settings_with_policies(self.pulls.router.catalog, subscription)
        request = _leader_request(pull, subscription.subscription_id, session_id, settings)
        partitions = requested_partitions(pull.partitions, topic)
        if pull.selector:
            check_selector("selector", pull.selector)
        deadline = Deadline.of(call, wait_ms=pull.wait_ms, default=self.pulls.router.write_deadline)
        caller = sessions_of(session_id) if pull.session_timeout_ms else ""
        search = PullSearch(
            self.pulls,
            self.pools,
            self.draining,
            topic,
            partitions,
            settings,
            pull,
            request,
            caller,
            deadline,
        )
        self._searches[search] = None
        try:
            leased = await search.run()
        finally:
            del self._searches[search]
        if pull.wait_ms and self.draining.is_set() and not has_result(leased):
            raise RequestRefused("NODE_DRAINING", "the node is shutting down; pull from another")
        response = wire.PullResponse(session_id=session_id, records_skipped=leased.records_skipped)
        for partition, refused in sorted(search.errors.items()):
            response.statuses.add(partition=partition, error=refused.error)
        for delivery in leased.deliveries:  # The constructor would serialize and parse each.
            response.deliveries.add().CopyFrom(delivery)
        return response

    async def _follow_draining(self) -> None:
        await self.draining.wait()
        for search in self._searches:
            search.stop_waiting()


def _leader_request(
    request: pb.PullRequest, subscription_id: str, session_id: str, settings: QueueSettings
) -> own.PullPartitionRequest:
    """Validates a Pull, and returns the request for its leaders. Raises RequestRefused."""
    for name, text in (("request_id", request.request_id), ("session_id", session_id)):
        if not 1 <= len(text.encode()) <= _ID_BYTES_MAX:
            raise bad_request(name, f"has 1 to {_ID_BYTES_MAX} bytes")
    if request.max_records > RECORDS_MAX:
        raise bad_request("max_records", f"{request.max_records} is above {RECORDS_MAX}")
    check_within("wait_ms", request.wait_ms, 0, WAIT_MS_MAX)
    lease_ms = request.lease_ms if request.HasField("lease_ms") else settings.lease_ms or LEASE_MS
    if request.session_timeout_ms:
        check_session_timeout("session_timeout_ms", request.session_timeout_ms)
        if request.HasField("lease_ms"):
            text = "does not go together with session_timeout_ms, which ends leases by itself"
            raise bad_request("lease_ms", text)
        lease_ms = request.session_timeout_ms
    if lease_ms:
        check_lease("lease_ms", lease_ms)
        lease_ms = min(lease_ms, settings.ack_timeout_ms or lease_ms)
    message_bytes_max = check_message_bytes(request.max_message_bytes)
    return own.PullPartitionRequest(
        consumer=own.OpenConsumer(
            subscription_id=subscription_id,
            session_id=sessions_of(session_id) + request.request_id,
            lease_ms=lease_ms or LEASE_MS,
            key_runs=request.key_runs,
            selector=request.selector,
            message_bytes_max=message_bytes_max,
            accepts_zstd=accepts_zstd(request.accept_codecs),
        ),
        records_max=request.max_records or 1,
        expires_at_once=not lease_ms,
        restart_leases=request.restart_leases,
        bytes_max=min(request.max_bytes or message_bytes_max, message_bytes_max, ANSWER_BYTES_MAX),
    )


def sessions_of(session_id: str) -> str:
    """Returns the id prefix of a session's pulls. Escaping slashes makes it unambiguous."""
    return session_id.replace("%", "%25").replace("/", "%2F") + "/"
