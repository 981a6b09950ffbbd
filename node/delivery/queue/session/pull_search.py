"""Finds a partition that has records for one Pull request, and waits if none has any.

Only the leader of a partition knows whether it has records, and a response has the records of one
partition. The search therefore has two phases. For example, with three empty partitions:

1. It *probes* all three leaders, which leases nothing (leader/pull_probes.py). If one had records,
   it would pull from that one and end.
2. It waits as a LongPoll. A record arrives in partition 2, whose leader reports that to this node.
   The node's DemandPool offers the record to the poll, and the search pulls from partition 2. If
   another consumer was faster, it goes on waiting.

Those *supply reports* serve all consumers of the queue on this node, so waiting is cheap. But a
report only counts records, and some pulls must probe for what it does not tell:

    The pull                     probes, because
    may be a repeat              an earlier attempt may hold leases in any partition
    has a session timeout        each probe renews the leases of the caller's earlier pulls
    has a selector               only a leader can search for a record that matches

Any other pull skips phase 1 if the reports show that its partitions are empty.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import zlib
from collections.abc import Iterable, Sequence
from enum import Enum, auto

from cluster.tasks import TaskGroup
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.registered_pulls import COLLECT_S
from node.delivery.queue.session.long_poll import LongPoll
from node.delivery.queue.session.partition_pulls import PartitionPulls
from node.delivery.queue.session.partition_rotation import LOW_PRIORITY_EVERY
from node.delivery.queue.session.supply_feed import DemandPools
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import (
    QueueSettings,
)
from node.v1 import consume_pb2 as own
from quorumq.v1 import messaging_pb2 as pb

_PROBE_S = 2.0  # A longer wait takes several probes.
_COVERED_PROBES = 5  # A poll that supply reports cover probes once in this many intervals.
_PATIENCE_S = 1.0  # for partitions without a leader; elections take less time
_LATE_S = 0.25  # A leader's response may arrive this long after its wait has ended.
_PAUSE_S = 0.05


class _Reason(Enum):
    """Says why the search pulls from a partition. The leader opens a session only if it is likely
    to get records, and judges that by the reason."""

    ONLY_PARTITION = auto()  # With nothing to choose from, a probe would only cost a round trip.
    PROBED = auto()  # The leader has said that it has records.
    OFFERED = auto()  # The pool has offered records, which other nodes may have taken since.


_ONLY_PARTITION, _PROBED, _OFFERED = _Reason


class PullSearch:
    """Serves one Pull request. `request` is what it sends to a leader to lease records, and
    `caller` is the id prefix of the sessions whose leases it renews, if it renews any."""

    def __init__(
        self,
        pulls: PartitionPulls,
        pools: DemandPools,
        draining: asyncio.Event,
        topic: Topic,
        partitions: Sequence[int],
        settings: QueueSettings,
        pull: pb.PullRequest,
        request: own.PullPartitionRequest,
        caller: str,
        deadline: Deadline,
    ) -> None:
        self.errors: dict[int, RequestRefused] = {}  # of the partitions that have not answered
        self._pulls = pulls
        self._pools = pools
        self._draining = draining  # A node that is stopping begins no wait.
        self._topic = topic
        self._request = request
        consumer = request.consumer
        self._probe = own.PullLookRequest(
            subscription_id=consumer.subscription_id,
            session_id=consumer.session_id,
            caller=caller,
            lease_ms=consumer.lease_ms,
            selective=consumer if pull.selector else None,
        )

        self._deadline = deadline
        # Leaders answer when the wait is over. Without time for that they would seem to be gone.
        answer_by = deadline.at - min(_LATE_S, deadline.left_s() / 2)
        self._until = min(asyncio.get_running_loop().time() + pull.wait_ms / 1000, answer_by)

        # The hash spreads pulls over the partitions, and gives a repeat the same order.
        draw, start = divmod(zlib.crc32(consumer.session_id.encode()), len(partitions))
        self._partitions = [*partitions[start:], *partitions[:start]]  # in order of preference
        self._by_priority = draw % LOW_PRIORITY_EVERY > 0
        self._follows_growth = not pull.partitions

        self._may_be_repeated = not pull.single_attempt
        self._needs_probes = bool(self._may_be_repeated or caller or pull.selector)
        # A leader that deletes idle queues must see that this one has a waiting pull.
        has_idle_expiry = settings.rules is not None and settings.rules.idle_expiry_ms is not None
        self._waits_at_leaders = has_idle_expiry or bool(pull.selector)

        self._poll: LongPoll | None = None  # during phase 2
        # The Raft group whose leader may have leased records to this request.
        self._leasing_group_id: int | None = None

    async def run(self) -> own.PullPartitionResponse:
        """Returns the first result of a partition, or an empty one when the wait is over.

        Raises RequestRefused if no partition answers.
        """
        loop = asyncio.get_running_loop()
        leased = own.PullPartitionResponse()
        try:
            if self._must_try_first():
                leased = await self._try_once()
                if has_result(leased) or loop.time() >= self._until or self._draining.is_set():
                    return leased
            leased = await self._wait()
            return leased
        finally:
            # Only a repeat would collect leases that this attempt does not return.
            group_id = self._leasing_group_id
            if group_id is not None and not (self._may_be_repeated or leased.deliveries):
                self._pulls.start_release(group_id, self._probe)

    def stop_waiting(self) -> None:
        """Ends phase 2. A pull that is leasing records goes on to return them."""
        if self._poll is not None:
            self._poll.stop_waiting()

    # --- phase 1: records that are there already -------------------------------------------------

    def _must_try_first(self) -> bool:
        if self._needs_probes or self._draining.is_set():
            return True
        wait_s = self._until - asyncio.get_running_loop().time()
        if wait_s <= 2 * _LATE_S:  # A report on a record that was just stored might come too late.
            return True
        return self._pools.take_probe(self._probe.subscription_id, self._partitions)

    async def _try_once(self) -> own.PullPartitionResponse:
        reason = _PROBED
        if len(self._partitions) == 1 and not self._needs_probes:
            reason = _ONLY_PARTITION
            try:
                return await self._pull_from(self._partitions[0], reason)
            except RequestRefused as refused:
                # A probe waits for a leader that has not heard of a new subscription yet.
                if refused.reason != "NO_LEADER" or self._deadline.left_s() < _PAUSE_S:
                    raise
        for partition in await self._probe_all():
            leased = await self._pull_from(partition, reason)
            if has_result(leased):
                return leased
        return own.PullPartitionResponse()

    # --- phase 2: waiting ------------------------------------------------------------------------

    async def _wait(self) -> own.PullPartitionResponse:
        """Puts a LongPoll in the node's pool for as long as the search waits."""
        subscription_id = self._probe.subscription_id
        with self._pools.join(self._topic, subscription_id, self._partitions) as pool:
            registrar = self._pools.registrar(subscription_id) if self._may_register() else None
            poll = self._poll = LongPoll(
                pool, self._request, frozenset(self._partitions), registrar
            )
            try:
                return await self._pull_when_woken(poll)
            finally:
                self._poll = None
                if not poll.withdraw():  # The leader at which it was registered is out of reach.
                    self._leasing_group_id = self._topic.group_ids[self._partitions[0]]

    def _may_register(self) -> bool:
        """Returns whether the leader may lease records to the poll without being asked. A short
        lease could expire there, and count as an attempt, before the leader releases it."""
        consumer = self._request.consumer
        is_long = consumer.lease_ms >= 2 * COLLECT_S * 1_000
        return len(self._partitions) == 1 and is_long and not consumer.selector

    async def _pull_when_woken(self, poll: LongPoll) -> own.PullPartitionResponse:
        """Pulls from each partition that wakes the poll, until one has records or time is up."""
        leased = own.PullPartitionResponse()
        async with TaskGroup("pull") as tasks:
            tasks.start(self._probe_periodically(poll), name="probe")
            if self._follows_growth:
                tasks.start(self._follow_growth(poll, tasks), name="growth")
            self._wait_at_leaders(poll, self._partitions, tasks)
            while (candidate := await poll.next_partition(self._until)) is not None:
                partition, is_offered = candidate
                leased = await self._pull_from(partition, _OFFERED if is_offered else _PROBED)
                self.errors.pop(partition, None)
                if has_result(leased):
                    break
            tasks.cancel()
        return leased

    async def _follow_growth(self, poll: LongPoll, tasks: TaskGroup) -> None:
        async for topic, added in self._pulls.router.growths(self._topic):
            self._topic = topic
            self._partitions = [*self._partitions, *added]
            poll.add_partitions(added)
            self._wait_at_leaders(poll, added, tasks)

    def _wait_at_leaders(self, poll: LongPoll, partitions: Iterable[int], tasks: TaskGroup) -> None:
        if self._waits_at_leaders:
            for partition in partitions:
                waiting = self._wait_at_leader(poll, partition)
                tasks.start(waiting, name=str(partition))

    async def _wait_at_leader(self, poll: LongPoll, partition: int) -> None:
        """Polls a leader that measures idleness, or searches for a selector."""
        probe = own.PullLookRequest()
        loop = asyncio.get_running_loop()
        probe.MergeFrom(self._probe)
        group_id = self._topic.group_ids[partition]
        while True:
            probe.wait_ms = max(0, int(1000 * min(_PROBE_S, self._until - loop.time())))
            with contextlib.suppress(RequestRefused):  # the periodic probe reports it
                within = Deadline(_PROBE_S + _LATE_S)
                answer = await self._pulls.router.ask(group_id, self._pulls.probe, probe, within)
                if answer.holds or answer.has_records:
                    poll.wake(partition)
            await asyncio.sleep(_PAUSE_S)

    async def _probe_periodically(self, poll: LongPoll) -> None:
        """Renews the caller's leases, and finds what supply reports leave out: errors, records too
        large for others, and leases that a concurrent copy of this request received."""
        for interval in itertools.count(1):
            if not (self._needs_probes or self.errors):
                await poll.while_covered()
            await asyncio.sleep(_PROBE_S)
            is_covered = poll.is_covered and not (self._probe.caller or self.errors)
            if is_covered and interval % _COVERED_PROBES:
                continue
            try:
                for partition in await self._probe_all():
                    poll.wake(partition)
            except RequestRefused as refused:
                if not refused.error.retriable:
                    raise  # the subscription was deleted

    # --- requests to leaders ---------------------------------------------------------------------

    async def _probe_all(self) -> list[int]:
        """Returns the partitions where the request already holds records, or else those that have
        some, most urgent first. Raises RequestRefused if no partition answers."""
        operation = self._pulls.renew if self._probe.caller else self._pulls.probe
        deadline = self._deadline
        partitions = self._partitions  # A growth replaces the list.
        group_ids = [self._topic.group_ids[partition] for partition in partitions]
        while True:
            # The records of the others do not wait long for a partition that has no leader.
            within = Deadline(min(_PATIENCE_S, deadline.left_s() / 2))
            answers = await self._pulls.router.ask_all(group_ids, operation, self._probe, within)
            pairs = list(zip(partitions, answers, strict=True))
            self.errors = {p: one for p, one in pairs if isinstance(one, RequestRefused)}
            responses = {p: one for p, one in pairs if isinstance(one, own.PullLookResponse)}
            if responses:
                break
            refused = self.errors[self._partitions[0]]
            if refused.reason != "NO_LEADER" or deadline.left_s() < _PAUSE_S:
                raise refused
            await asyncio.sleep(_PAUSE_S)
        ready = [partition for partition, answer in responses.items() if answer.has_records]
        if self._by_priority:
            ready.sort(key=lambda partition: -responses[partition].priority)
        return [partition for partition, answer in responses.items() if answer.holds] or ready

    async def _pull_from(self, partition: int, reason: _Reason) -> own.PullPartitionResponse:
        request = own.PullPartitionRequest(
            is_direct=reason is _ONLY_PARTITION, is_offered=reason is _OFFERED
        )
        request.MergeFrom(self._request)
        pulls = self._pulls
        group_id = self._leasing_group_id = self._topic.group_ids[partition]
        leased = await pulls.router.ask(group_id, pulls.pull, request, self._deadline)
        if request.consumer.subscription_id not in pulls.pauses.unrestricted:
            leased = pulls.unless_paused(group_id, request, leased)
        if not leased.deliveries:
            self._leasing_group_id = None
        return leased


def has_result(leased: own.PullPartitionResponse) -> bool:
    return bool(leased.deliveries or leased.records_skipped)
