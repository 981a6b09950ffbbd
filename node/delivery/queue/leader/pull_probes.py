"""Tells a pull whether this partition has records for it, without leasing any.

Leasing opens a session, which costs log entries. A pull from a queue with 50 partitions therefore
*probes* them first (session/pull_search.py), and leases from only one (pull_leasing.py). The answer
to a probe has:

    holds         An earlier attempt of the same request has leases here, which it must collect.
    has_records   A new pull would probably get records. Another consumer may still be faster.
    priority      The priority of those records.

A probe reaches every partition of its caller, so `renew` and `take_over` combine it with a change
to the leases that the caller's earlier pulls hold here.
"""

from __future__ import annotations

import asyncio
import contextlib

from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.queue.leader.settle_calls import add_extension, release_request
from node.delivery.queue.scheduling.attached import limits_of
from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.lease_deadlines import overdue
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as own

_CLASSIFY_S = 0.25  # how long a probe waits for the leader to classify new records
_SEARCH_S = 0.5  # how long a probe waits for the search of a selector


class PullProbes:
    """Serves probes on the leaders of partitions."""

    def __init__(self, dispatchers: DispatcherRegistry) -> None:
        self._dispatchers = dispatchers

    async def probe(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        """Answers at once, or with `wait_ms` when records arrive or that time has passed."""
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        await leader.record_pull()
        holds = request.session_id in leader.queue.session_numbers
        if request.HasField("selective") and not holds:
            return await _probe_selectively(leader, request)
        if not holds:
            await refresh_supply(leader)
            leader.planner.check_store()
        if request.wait_ms and not holds:
            with leader.lifetime.pull_waiting():
                await leader.supply.wait_for_report(request.wait_ms / 1000)
        return own.PullLookResponse(
            holds=holds,
            has_records=has_leasable_records(leader),
            priority=leader.supply.current.priority,
        )

    async def renew(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        """Durably extends the leases of the caller's sessions, and then serves the probe."""
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        queue = leader.queue
        settle = own.SettleRequest()
        until_ms = local.store.stamp().log_time_ms + request.lease_ms
        for number in leader.consumers.sessions_of(request.caller):
            for lease_id in queue.leases_of[number]:
                lease = queue.leases[lease_id]
                if bits := overdue(lease, until_ms - 1):
                    # Records that were extended further keep their deadlines.
                    due = () if bits == lease.bits else inclusive_ranges(lease.base_offset, bits)
                    ranges = ((first, last - first + 1) for first, last in due)
                    add_extension(settle, lease_id, request.lease_ms, ranges)
        if settle.extended:
            await settle_at_once(leader, settle)
        return await self.probe(local, request)

    async def take_over(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        """Releases the leases of the caller's other sessions, and then serves the probe. The
        consumer has survived whatever ended them, so no attempt fails."""
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        queue = leader.queue
        leases = list[int]()
        for number in leader.consumers.sessions_of(request.caller):
            if not queue.sessions[number].session_id.startswith(request.session_id):
                leases += queue.leases_of[number]
        if leases:
            await leader.settle(release_request(leases, is_interrupted=True))
        return await self.probe(local, request)


def has_leasable_records(leader: QueueLeader) -> bool:
    """Returns whether a new pull might be leased something."""
    has_supply = leader.supply.current.records > 0 or leader.planner.has_records
    return has_supply and not leader.admission.choose_active()


async def refresh_supply(leader: QueueLeader) -> None:
    """Lets the leader classify new and due records, which it does only lazily for an idle queue."""
    await leader.planner.refresh_hold()
    supply = leader.supply
    due_ms = leader.next_due_ms(leader.local.store.stamp())
    if supply.current.records and not (leader.is_idle or supply.current.is_partial):
        return
    expiry = leader.lease_expiry
    is_due = due_ms is not None and due_ms <= 0
    if leader.planner.has_records or expiry.is_expiring or is_due:
        leader.wake()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLASSIFY_S):
                await supply.next_update()
                while (supply.current.is_partial or expiry.is_expiring) and not leader.has_ended:
                    leader.wake()
                    await supply.next_update()
                    if supply.current.records:
                        break


async def settle_at_once(leader: QueueLeader, request: own.SettleRequest) -> None:
    outcomes = leader.settle(request)
    leader.wake()
    await outcomes


async def _probe_selectively(
    leader: QueueLeader, request: own.PullLookRequest
) -> own.PullLookResponse:
    """Waits for a match. Without `wait_ms`, it waits only briefly for the search to end."""
    targeting = leader.scheduler.targeting
    consumer = request.selective
    await leader.planner.refresh_hold()
    with targeting.searching(consumer.selector, limits_of(consumer)) as scan:

        def has_records() -> bool:
            can_lease = leader.scheduler.plan.capacity > 0 and not leader.admission.choose_active()
            return can_lease and scan.has_match

        leader.wake()
        with leader.lifetime.pull_waiting(), contextlib.suppress(TimeoutError):
            async with asyncio.timeout(request.wait_ms / 1000 or _SEARCH_S):
                while not leader.has_ended:
                    await leader.supply.next_update()
                    is_over = scan.has_match or targeting.is_exhausted(scan)
                    if has_records() or (is_over and not request.wait_ms):
                        break
        leader.planner.check_store()
        head = scan.matches.head()
        return own.PullLookResponse(has_records=has_records(), priority=-head[0] if head else 0)
