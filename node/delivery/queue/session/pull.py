"""Serves Pull, which leases records to callers that keep no stream.

Each request has its own session, named after the session id and the request id, which ends with its
last lease. A repeat through any node therefore finds the leases of the first attempt. A response
has records of one partition. With a session timeout, each request renews the leases of the earlier
ones. That timeout is stored as their deadline, so it survives a leader change.

A *probe* (PullLookRequest) asks a leader whether it has records, without leasing any. The serving
node probes the partitions and pulls from the best one. If none has records, it waits as a LongPoll
until a leader reports some. The methods that end in `_here` run on the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field

from cluster.api import NotLeader, ProposalOutcomeUnknown
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import wait_until
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.work.budget import LARGE_BYTES
from node.delivery.consumer_stream import check_session_timeout, requested_partitions
from node.delivery.queue.leader.leader_link import AttachedPartition
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.leader.registered_pulls import COLLECT_S, PullConsumer
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.queue.leader.settle_calls import add_extension, release_request
from node.delivery.queue.pauses import QueuePauses
from node.delivery.queue.receipts import receipts_of
from node.delivery.queue.scheduling.attached import OPENING, limits_of
from node.delivery.queue.session.long_poll import LongPoll
from node.delivery.queue.session.partition_rotation import LOW_PRIORITY_EVERY
from node.delivery.queue.session.supply_feed import DemandPools
from node.delivery.selectors import check_selector
from node.log.read.request import accepts_zstd, check_message_bytes, record_skipped
from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.lease_deadlines import overdue
from node.partition.queues.update import EXPIRE_NOW
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import (
    QueueSettings,
    check_lease,
)
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

RECORDS_MAX = 10_000
ANSWER_BYTES_MAX = 4 << 20  # More would stall the node. The first batch may be larger.
WAIT_MS_MAX = 60_000
LEASE_MS = 30_000  # for a subscription whose leases last as long as the session
_ID_BYTES_MAX = 200
_PROBE_S = 2.0  # A longer wait takes several probes.
_COVERED_PROBES = 5  # A poll that supply reports cover probes once in this many intervals.
_CLASSIFY_S = 0.25  # how long a probe waits for the leader to classify new records
_SEARCH_S = 0.5  # how long a probe waits for the search of a selector
_PATIENCE_S = 1.0  # for partitions without a leader; elections take less time
_LATE_S = 0.25  # A leader's response may arrive this long after its wait has ended.
_PAUSE_S = 0.05
_GRANT_S = 1.0  # for ready records to be leased to this pull or to another consumer
_LIMITED_GRANT_S = 0.5  # A rate limit can use up this time, and delay every empty response.


@dataclass(slots=True)
class _Search:
    """Holds what one Pull knows about its partitions, which are in order of preference."""

    topic: Topic
    partitions: list[int]
    probe: own.PullLookRequest
    deadline: Deadline
    by_priority: bool
    is_single_attempt: bool
    follows_growth: bool
    has_idle_expiry: bool  # which its leader measures, and so must see the pull wait
    leasing_group_id: int = 0  # where the request may hold records
    errors: dict[int, RequestRefused] = field(default_factory=dict)

    @property
    def relies_on_reports(self) -> bool:
        """Whether it needs no probe to find an earlier attempt or to renew leases."""
        return self.is_single_attempt and not (self.probe.caller or self.is_selective)

    @property
    def is_selective(self) -> bool:
        return self.probe.HasField("selective")

    @property
    def waits_at_leaders(self) -> bool:
        """Whether supply reports cannot take the place of a probe that waits."""
        return self.has_idle_expiry or self.is_selective


@dataclass(eq=False)
class PullService:
    """Serves Pull requests by leasing records from the leaders of the requested partitions."""

    router: PartitionRouter
    dispatchers: DispatcherRegistry
    pools: DemandPools
    tasks: TaskGroup
    draining: asyncio.Event  # It is set when the node begins to stop.
    pauses: QueuePauses

    def __post_init__(self) -> None:
        self._polls: dict[LongPoll, None] = {}
        self.tasks.start(self._follow_draining(), name="end long polls")
        self._probe = self.router.offer("queue.pull_look", self._probe_here, relays=True)
        self._renew = self.router.offer("queue.pull_renew", self._renew_here, relays=True)
        self._pull = self.router.offer("queue.pull", self._pull_here, changes=True, relays=True)
        self._abandon = self.router.offer(
            "queue.pull_abandon", self._abandon_here, changes=True, relays=True
        )
        self._take_over = self.router.offer(
            "queue.pull_take_over", self._take_over_here, relays=True
        )

    async def lease(
        self, group_id: int, request: own.PullPartitionRequest, deadline: Deadline
    ) -> own.PullPartitionResponse:
        """Pulls from one partition, for a caller that does not repeat the request."""
        try:
            leased = await self.router.ask(group_id, self._pull, request, deadline)
        except (asyncio.CancelledError, RequestRefused):
            self._start_release(group_id, request.consumer)
            raise
        if request.consumer.subscription_id in self.pauses.unrestricted:
            return leased
        return self._unless_paused(group_id, request, leased)

    def _unless_paused(
        self, group_id: int, request: own.PullPartitionRequest, leased: own.PullPartitionResponse
    ) -> own.PullPartitionResponse:
        """Releases the records of a pull that a pause has overtaken."""
        if leased.deliveries and self.pauses.is_paused(request.consumer.subscription_id):
            self._start_release(group_id, request.consumer)
            return own.PullPartitionResponse()
        return leased

    async def take_over(
        self, group_id: int, request: own.PullLookRequest, deadline: Deadline
    ) -> own.PullLookResponse:
        """Releases the other leases of the request's caller, if it names one, and then probes."""
        return await self.router.ask(group_id, self._take_over, request, deadline)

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
        settings = settings_with_policies(self.router.catalog, subscription)
        request = _leader_request(pull, subscription.subscription_id, session_id, settings)
        partitions = requested_partitions(pull.partitions, topic)
        if pull.selector:
            check_selector("selector", pull.selector)
        deadline = Deadline.of(call, wait_ms=pull.wait_ms)
        # Leaders answer when the wait is over. Without time for that they would seem to be gone.
        answer_by = deadline.at - min(_LATE_S, deadline.left_s() / 2)
        until = min(asyncio.get_running_loop().time() + pull.wait_ms / 1000, answer_by)
        # The hash spreads pulls over the partitions, and gives a repeat the same order.
        draw, start = divmod(zlib.crc32(request.consumer.session_id.encode()), len(partitions))
        rules = settings.rules
        search = _Search(
            topic,
            [*partitions[start:], *partitions[:start]],
            own.PullLookRequest(
                subscription_id=subscription.subscription_id,
                session_id=request.consumer.session_id,
                caller=sessions_of(session_id) if pull.session_timeout_ms else "",
                lease_ms=request.consumer.lease_ms,
                selective=request.consumer if pull.selector else None,
            ),
            deadline,
            by_priority=draw % LOW_PRIORITY_EVERY > 0,
            is_single_attempt=pull.single_attempt,
            follows_growth=not pull.partitions,
            has_idle_expiry=rules is not None and rules.idle_expiry_ms is not None,
        )
        leased = own.PullPartitionResponse()
        try:
            leased = await self._lease(search, request, until)
        finally:
            # No repeat will come for what the pull may have been leased.
            if search.is_single_attempt and search.leasing_group_id and not leased.deliveries:
                self._start_release(search.leasing_group_id, search.probe)
        if pull.wait_ms and self.draining.is_set() and not _has_result(leased):
            raise RequestRefused("NODE_DRAINING", "the node is shutting down; pull from another")
        response = wire.PullResponse(session_id=session_id, records_skipped=leased.records_skipped)
        for partition, refused in sorted(search.errors.items()):
            response.statuses.add(partition=partition, error=refused.error)
        for delivery in leased.deliveries:  # The constructor would serialize and parse each.
            response.deliveries.add().CopyFrom(delivery)
        return response

    async def _lease(
        self, search: _Search, request: own.PullPartitionRequest, until: float
    ) -> own.PullPartitionResponse:
        """Tries the partitions once, unless they are known to be empty, and then waits."""
        # With one partition there is nothing to choose, so the probe would only cost a round trip.
        request.is_direct = search.relies_on_reports and len(search.partitions) == 1
        loop = asyncio.get_running_loop()
        subscription_id = search.probe.subscription_id
        # A report on a record that was just stored must have time to arrive.
        may_rely = search.relies_on_reports and until - loop.time() > 2 * _LATE_S
        may_rely &= not self.draining.is_set()
        if not may_rely or self.pools.take_probe(subscription_id, search.partitions):
            leased = await self._try_once(search, request)
            if _has_result(leased) or loop.time() >= until or self.draining.is_set():
                return leased
        request.is_direct = False
        with self.pools.join(search.topic, subscription_id, search.partitions) as pool:
            may_register = len(search.partitions) == 1 and self._may_register(request)
            registrar = self.pools.registrar(subscription_id) if may_register else None
            poll = LongPoll(pool, request, frozenset(search.partitions), registrar)
            self._polls[poll] = None
            try:
                return await self._wait(search, poll, until)
            finally:
                del self._polls[poll]
                if not poll.withdraw():
                    search.leasing_group_id = search.topic.group_ids[search.partitions[0]]

    async def _follow_draining(self) -> None:
        """Ends only the waits. A pull that is leasing records goes on to return them."""
        await self.draining.wait()
        for poll in self._polls:
            poll.stop_waiting()

    def _may_register(self, request: own.PullPartitionRequest) -> bool:
        """Returns whether the pull may also wait at the leader. A short lease could expire
        there, and count as an attempt, before the leader releases it."""
        consumer = request.consumer
        is_long = consumer.lease_ms >= 2 * COLLECT_S * 1_000
        return is_long and not consumer.selector

    async def _try_once(
        self, search: _Search, request: own.PullPartitionRequest
    ) -> own.PullPartitionResponse:
        if request.is_direct:
            try:
                return await self._pull_from(search, search.partitions[0], request)
            except RequestRefused as refused:
                # A probe waits for a leader that has not heard of a new subscription yet.
                if refused.reason != "NO_LEADER" or search.deadline.left_s() < _PAUSE_S:
                    raise
        for partition in await self._find(search):
            leased = await self._pull_from(search, partition, request)
            if _has_result(leased):
                return leased
        return own.PullPartitionResponse()

    async def _pull_from(
        self, search: _Search, partition: int, request: own.PullPartitionRequest
    ) -> own.PullPartitionResponse:
        group_id = search.leasing_group_id = search.topic.group_ids[partition]
        leased = await self.router.ask(group_id, self._pull, request, search.deadline)
        if request.consumer.subscription_id not in self.pauses.unrestricted:
            leased = self._unless_paused(group_id, request, leased)
        if not leased.deliveries:
            search.leasing_group_id = 0
        return leased

    def _start_release(self, group_id: int, pull: own.PullLookRequest | own.OpenConsumer) -> None:
        request = own.CloseSessionRequest(
            subscription_id=pull.subscription_id, session_id=pull.session_id
        )
        with contextlib.suppress(TaskGroupClosing):
            self.tasks.start(self._release_abandoned(group_id, request), name="abandoned pull")

    async def _release_abandoned(self, group_id: int, request: own.CloseSessionRequest) -> None:
        """Returns the records of a pull that nobody will receive. If it fails, they expire."""
        with contextlib.suppress(RequestRefused):
            await self.router.ask(group_id, self._abandon, request, Deadline(HOLD_S))

    async def _wait(
        self, search: _Search, poll: LongPoll, until: float
    ) -> own.PullPartitionResponse:
        """Pulls from each partition that wakes the poll, until one has records or time is up."""
        leased = own.PullPartitionResponse()
        async with TaskGroup("pull") as tasks:
            tasks.start(self._probe_periodically(search, poll), name="probe")
            if search.follows_growth:
                tasks.start(self._follow_growth(search, poll, tasks, until), name="growth")
            self._wait_at_leaders(search, poll, search.partitions, tasks, until)
            while (candidate := await poll.next_partition(until)) is not None:
                partition, poll.request.is_offered = candidate
                leased = await self._pull_from(search, partition, poll.request)
                search.errors.pop(partition, None)
                if _has_result(leased):
                    break
            tasks.cancel()
        return leased

    async def _follow_growth(
        self, search: _Search, poll: LongPoll, tasks: TaskGroup, until: float
    ) -> None:
        async for topic, added in self.router.growths(search.topic):
            search.topic = topic
            search.partitions = [*search.partitions, *added]
            poll.add_partitions(added)
            self._wait_at_leaders(search, poll, added, tasks, until)

    def _wait_at_leaders(
        self,
        search: _Search,
        poll: LongPoll,
        partitions: Iterable[int],
        tasks: TaskGroup,
        until: float,
    ) -> None:
        if search.waits_at_leaders:
            for partition in partitions:
                waiting = self._wait_at_leader(search, poll, partition, until)
                tasks.start(waiting, name=str(partition))

    async def _probe_periodically(self, search: _Search, poll: LongPoll) -> None:
        """Renews the caller's leases, and finds what supply reports leave out: errors, records too
        large for others, and leases that a concurrent copy of this request received."""
        for interval in itertools.count(1):
            if search.relies_on_reports and not search.errors:
                await poll.while_covered()
            await asyncio.sleep(_PROBE_S)
            is_covered = poll.is_covered and not (search.probe.caller or search.errors)
            if is_covered and interval % _COVERED_PROBES:
                continue
            try:
                for partition in await self._find(search):
                    poll.wake(partition)
            except RequestRefused as refused:
                if not refused.error.retriable:
                    raise  # the subscription was deleted

    async def _wait_at_leader(
        self, search: _Search, poll: LongPoll, partition: int, until: float
    ) -> None:
        """Polls a leader that measures idleness, or searches for a selector."""
        probe = own.PullLookRequest()
        loop = asyncio.get_running_loop()
        probe.MergeFrom(search.probe)
        group_id = search.topic.group_ids[partition]
        while True:
            probe.wait_ms = max(0, int(1000 * min(_PROBE_S, until - loop.time())))
            with contextlib.suppress(RequestRefused):  # the periodic probe reports it
                within = Deadline(_PROBE_S + _LATE_S)
                answer = await self.router.ask(group_id, self._probe, probe, within)
                if answer.holds or answer.has_records:
                    poll.wake(partition)
            await asyncio.sleep(_PAUSE_S)

    async def _find(self, search: _Search) -> list[int]:
        """Returns the partitions where the request already holds records, or else those that have
        some, most urgent first. Raises RequestRefused if no partition answers."""
        operation = self._renew if search.probe.caller else self._probe
        deadline = search.deadline
        partitions = search.partitions  # A growth replaces the list.
        group_ids = [search.topic.group_ids[partition] for partition in partitions]
        while True:
            # The records of the others do not wait long for a partition that has no leader.
            within = Deadline(min(_PATIENCE_S, deadline.left_s() / 2))
            answers = await self.router.ask_all(group_ids, operation, search.probe, within)
            pairs = list(zip(partitions, answers, strict=True))
            search.errors = {p: one for p, one in pairs if isinstance(one, RequestRefused)}
            responses = {p: one for p, one in pairs if isinstance(one, own.PullLookResponse)}
            if responses:
                break
            refused = search.errors[search.partitions[0]]
            if refused.reason != "NO_LEADER" or deadline.left_s() < _PAUSE_S:
                raise refused
            await asyncio.sleep(_PAUSE_S)
        ready = [partition for partition, answer in responses.items() if answer.has_records]
        if search.by_priority:
            ready.sort(key=lambda partition: -responses[partition].priority)
        return [partition for partition, answer in responses.items() if answer.holds] or ready

    # --- on the leader ---------------------------------------------------------------------------

    async def _probe_here(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        leader = self.dispatchers.queue_leader(local.group_id, request.subscription_id)
        await leader.record_pull()
        holds = request.session_id in leader.queue.session_numbers
        if request.HasField("selective") and not holds:
            return await _probe_selectively(leader, request)
        if not holds:
            await _refresh_supply(leader)
            leader.planner.check_store()
        if request.wait_ms and not holds:
            with leader.lifetime.pull_waiting():
                await leader.supply.wait_for_report(request.wait_ms / 1000)
        return own.PullLookResponse(
            holds=holds,
            has_records=_has_records(leader),
            priority=leader.supply.current.priority,
        )

    async def _renew_here(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        """Durably extends the leases of the caller's sessions, and then serves the probe."""
        leader = self.dispatchers.queue_leader(local.group_id, request.subscription_id)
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
            await _settle_at_once(leader, settle)
        return await self._probe_here(local, request)

    async def _take_over_here(
        self, local: LocalReplica, request: own.PullLookRequest
    ) -> own.PullLookResponse:
        """Releases the leases of the caller's other sessions, and then serves the probe. The
        consumer has survived whatever ended them, so no attempt fails."""
        leader = self.dispatchers.queue_leader(local.group_id, request.subscription_id)
        queue = leader.queue
        leases = list[int]()
        for number in leader.consumers.sessions_of(request.caller):
            if not queue.sessions[number].session_id.startswith(request.session_id):
                leases += queue.leases_of[number]
        if leases:
            await leader.settle(release_request(leases, is_interrupted=True))
        return await self._probe_here(local, request)

    async def _pull_here(
        self, local: LocalReplica, request: own.PullPartitionRequest
    ) -> own.PullPartitionResponse:
        """Attaches the pull as a consumer for as long as it takes to lease it records."""
        session_id = request.consumer.session_id
        leader = self.dispatchers.queue_leader(local.group_id, request.consumer.subscription_id)
        await leader.record_pull()
        served = await leader.registered_pulls.collect(request)
        is_repeat = leader.session_updates.may_hold_records(session_id)
        if not (served or is_repeat or await _may_find_records(leader, request)):
            return own.PullPartitionResponse()
        consumer = served or _attach(leader, request)
        answer = own.PullPartitionResponse()
        try:
            if served:
                await _await_grants(leader, consumer)
            else:
                await _obtain_leases(leader, consumer, request, is_repeat=is_repeat)
            attached = AttachedPartition(leader, consumer, self.router.repair)
            await self._take_deliveries(attached, answer, has_receipts=not request.omits_receipts)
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

    async def _abandon_here(
        self, local: LocalReplica, request: own.CloseSessionRequest
    ) -> own.CloseSessionResponse:
        leader = self.dispatchers.queue_leader(local.group_id, request.subscription_id)
        leader.sessions.dismiss(request.session_id, "the pull was cancelled")
        return own.CloseSessionResponse(
            was_open=await leader.registered_pulls.release(request.session_id)
        )

    async def _take_deliveries(
        self, attached: AttachedPartition, answer: own.PullPartitionResponse, *, has_receipts: bool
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


def _has_result(leased: own.PullPartitionResponse) -> bool:
    return bool(leased.deliveries or leased.records_skipped)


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


async def _extend(leader: QueueLeader, lease_ids: Iterable[int], lease_ms: int) -> None:
    extended = [number for lease_id in lease_ids for number in (lease_id, lease_ms)]
    await _settle_at_once(leader, own.SettleRequest(extended=extended))


async def _settle_at_once(leader: QueueLeader, request: own.SettleRequest) -> None:
    outcomes = leader.settle(request)
    leader.wake()
    await outcomes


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
    leader: QueueLeader, consumer: PullConsumer, request: own.PullPartitionRequest, is_repeat: bool
) -> None:
    """Finds the leases of an earlier attempt, or else asks for new ones."""
    if is_repeat:  # grants to the first attempt may still be in flight
        leader.wake()
        await leader.settle(own.SettleRequest())
    if not consumer.unsent:
        consumer.allow(own.Allow(records=request.records_max, bytes=request.bytes_max))
        await _await_grants(leader, consumer)
    elif request.restart_leases:
        await _extend(leader, consumer.unsent, request.consumer.lease_ms)


async def _may_find_records(leader: QueueLeader, request: own.PullPartitionRequest) -> bool:
    """Returns whether a new pull is worth a session, which costs log entries."""
    if leader.gate.is_active and _must_not_wait(leader, request):
        return False
    if request.is_direct:
        await _refresh_supply(leader)
        leader.planner.check_store()
        return _has_records(leader)
    return not (leader.admission.choose_active() or (request.is_offered and leader.supply.is_taken))


def _must_not_wait(leader: QueueLeader, request: own.PullPartitionRequest) -> bool:
    """Returns whether the gate is closed, or enough other pulls wait for the rate limit."""
    gate = leader.gate
    gate.refresh()
    is_crowded = gate.is_throttling and leader.supply.current.records > 0 and leader.supply.is_taken
    return gate.is_closed or (is_crowded and not request.consumer.selector)


def _has_records(leader: QueueLeader) -> bool:
    """Returns whether a new pull might be leased something."""
    has_supply = leader.supply.current.records > 0 or leader.planner.has_records
    return has_supply and not leader.admission.choose_active()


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


async def _refresh_supply(leader: QueueLeader) -> None:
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


async def _await_grants(leader: QueueLeader, consumer: PullConsumer) -> None:
    """Returns when the consumer's leases are committed, or the leader has nothing for it."""

    def is_answered() -> bool:
        if consumer.unsent or consumer.skipped or consumer.detached or not consumer.has_backlog:
            return True
        # It may have been granted records of an Append that stored nothing.
        return not (consumer.has_credit or consumer.is_in_flight)

    timeout_s = _LIMITED_GRANT_S if leader.gate.is_active else _GRANT_S
    await wait_until(is_answered, consumer.changed, timeout_s)
    consumer.allow(own.Allow())
    while (consumer.is_in_flight or consumer.phase is OPENING) and not consumer.detached:
        consumer.changed.clear()
        await consumer.changed.wait()
