"""Leases the records of one partition to a pull, which is a single request without a stream.

The leader leases records only to consumers, so a pull is attached as one for a moment:

1. It gets a session, which is named after the request and ends with its last lease.
2. It gives credit for the records that it wants, and waits until their leases are committed.
3. The leased records are read into the response, and the pull is detached. Its leases remain.

If the response is lost, the repeated request finds that session and skips step 2, so it gets the
same records. A pull that was served while it waited (registered_pulls.py) is already attached, and
has given its credit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from cluster.api import NotLeader, ProposalOutcomeUnknown
from node.base.background.timing import wait_until
from node.base.work.budget import LARGE_BYTES
from node.delivery.queue.leader.leader_link import AttachedPartition
from node.delivery.queue.leader.pull_probes import (
    has_leasable_records,
    refresh_supply,
    settle_at_once,
)
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.leader.registered_pulls import PullConsumer
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.queue.leader.settle_calls import release_request
from node.delivery.queue.receipts import receipts_of
from node.delivery.queue.scheduling.attached import OPENING
from node.log.read.request import record_skipped
from node.partition.queues.update import EXPIRE_NOW
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as own

_GRANT_S = 1.0  # for ready records to be leased to this pull or to another consumer
_LIMITED_GRANT_S = 0.5  # A rate limit can use up this time, and delay every empty response.


class PullLeasing:
    """Serves pulls on the leaders of partitions."""

    def __init__(self, router: PartitionRouter, dispatchers: DispatcherRegistry) -> None:
        self._router = router
        self._dispatchers = dispatchers

    async def pull(
        self, local: LocalReplica, request: own.PullPartitionRequest
    ) -> own.PullPartitionResponse:
        """Attaches the pull as a consumer for as long as it takes to lease it records."""
        session_id = request.consumer.session_id
        leader = self._dispatchers.queue_leader(local.group_id, request.consumer.subscription_id)
        await leader.record_pull()
        served = await leader.registered_pulls.collect(request)
        is_repeat = leader.session_updates.may_hold_records(session_id)
        if not (served or is_repeat or await _may_find_records(leader, request)):
            return own.PullPartitionResponse()
        consumer = served or _attach(leader, request)
        answer = own.PullPartitionResponse()
        # No record is leased until the partition's previous command has been written.
        grant_s = self._router.allowing_for_writes(_GRANT_S)
        try:
            if served:
                await _await_grants(leader, consumer, grant_s)
            else:
                await _obtain_leases(leader, consumer, request, grant_s, is_repeat=is_repeat)
            attached = AttachedPartition(leader, consumer, self._router.repair)
            await _take_deliveries(attached, answer, has_receipts=not request.omits_receipts)
            for offset in consumer.skipped:
                skipped = record_skipped(consumer.limits, local.partition, offset)
                answer.records_skipped.append(skipped)
        finally:
            leader.supply.remove_pull(consumer)
            leader.sessions.detach(consumer)
        if consumer.detached is not None:
            if consumer.detached.reason == "SESSION_EXPIRED":
                return own.PullPartitionResponse()  # An operator has revoked its leases.
            if consumer.detached.reason == "NOT_LEADER":
                # The router repeats the pull at the next leader, which has any committed leases.
                raise ProposalOutcomeUnknown(consumer.detached.error.message)
            raise consumer.detached
        if not answer.deliveries:
            await leader.closings.close(session_id)
            leader.planner.check_store()
        elif request.expires_at_once:
            await _extend(leader, (one.lease_id for one in answer.deliveries), EXPIRE_NOW)
            for delivery in answer.deliveries:
                delivery.lease_expires_at_ms = local.store.machine.wall_time_ms
        return answer

    async def abandon(
        self, local: LocalReplica, request: own.CloseSessionRequest
    ) -> own.CloseSessionResponse:
        """Releases the leases of a pull whose response nobody will receive."""
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        leader.sessions.dismiss(request.session_id, "the pull was cancelled")
        return own.CloseSessionResponse(
            was_open=await leader.registered_pulls.release(request.session_id)
        )


async def _may_find_records(leader: QueueLeader, request: own.PullPartitionRequest) -> bool:
    """Returns whether a new pull is worth a session, which costs log entries."""
    if leader.gate.is_active and _must_not_wait(leader, request):
        return False
    if request.is_direct:
        await refresh_supply(leader)
        leader.planner.check_store()
        return has_leasable_records(leader)
    return not (leader.admission.choose_active() or (request.is_offered and leader.supply.is_taken))


def _must_not_wait(leader: QueueLeader, request: own.PullPartitionRequest) -> bool:
    """Returns whether the gate is closed, or enough other pulls wait for the rate limit."""
    gate = leader.gate
    gate.refresh()
    is_crowded = gate.is_throttling and leader.supply.current.records > 0 and leader.supply.is_taken
    return gate.is_closed or (is_crowded and not request.consumer.selector)


def _attach(leader: QueueLeader, request: own.PullPartitionRequest) -> PullConsumer:
    if leader.has_ended:  # The pull has waited since it found the leader.
        raise NotLeader("leadership was lost")
    pull = PullConsumer(request, leader.local.partition, leader.wake)
    if request.consumer.key_runs:
        # Otherwise the pull would miss the newest records of its key.
        leader.scheduler.classify_all()
    leader.sessions.attach(pull)
    leader.supply.add_pull(pull)
    return pull


async def _obtain_leases(
    leader: QueueLeader,
    consumer: PullConsumer,
    request: own.PullPartitionRequest,
    grant_s: float,
    is_repeat: bool,
) -> None:
    """Finds the leases of an earlier attempt, or else asks for new ones."""
    if is_repeat:  # grants to the first attempt may still be in flight
        leader.wake()
        await leader.settle(own.SettleRequest())
    if not consumer.unsent:
        consumer.allow(own.Allow(records=request.records_max, bytes=request.bytes_max))
        await _await_grants(leader, consumer, grant_s)
    elif request.restart_leases:
        await _extend(leader, consumer.unsent, request.consumer.lease_ms)


async def _await_grants(leader: QueueLeader, consumer: PullConsumer, grant_s: float) -> None:
    """Returns when the consumer's leases are committed, or the leader has nothing for it."""

    def is_answered() -> bool:
        if consumer.unsent or consumer.skipped or consumer.detached or not consumer.has_backlog:
            return True
        # It may have been granted records of an Append that stored nothing.
        return not (consumer.has_credit or consumer.is_in_flight)

    timeout_s = _LIMITED_GRANT_S if leader.gate.is_active else grant_s
    await wait_until(is_answered, consumer.changed, timeout_s)
    consumer.allow(own.Allow())
    while (consumer.is_in_flight or consumer.phase is OPENING) and not consumer.detached:
        consumer.changed.clear()
        await consumer.changed.wait()


async def _take_deliveries(
    attached: AttachedPartition, answer: own.PullPartitionResponse, *, has_receipts: bool
) -> None:
    """Adds the leases that fit into one message, and releases the others. They may not all fit,
    because a partly leased batch may be sent whole."""
    leader = attached.leader
    consumer = attached.consumer
    bytes_left = consumer.limits.message_bytes_max
    while consumer.unsent:
        if (delivery := await attached.next_delivery()) is None:
            continue
        if has_receipts:
            delivery.receipts.extend(receipts_of(leader.queue.subscription_id, delivery))
        size = delivery.ByteSize()
        bytes_left -= size
        if bytes_left < 0 and answer.deliveries:
            unsent = [delivery.lease_id, *consumer.unsent]
            await leader.settle(release_request(unsent, is_undelivered=True))
            return
        answer.deliveries.add().CopyFrom(delivery)
        if size >= LARGE_BYTES:
            await asyncio.sleep(0)


async def _extend(leader: QueueLeader, lease_ids: Iterable[int], lease_ms: int) -> None:
    extended = [number for lease_id in lease_ids for number in (lease_id, lease_ms)]
    await settle_at_once(leader, own.SettleRequest(extended=extended))
