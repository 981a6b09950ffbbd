"""Serves a member of a Kafka share group, which polls partitions of several queues at once.

A fetch has three steps:

- It waits in the demand pool of each queue (demand.py), which offers it the records that leaders
  report as ready.
- It *claims* some of these, so that the pool does not offer them to other fetches. A claim is only
  a count on this node.
- It leases them with an ordinary pull from each claimed partition (partition_pulls.py).

Reports leave two gaps. They show no errors, so the fetcher also sends each leader a periodic
*probe*, which asks for records without leasing any. And a queue at its limit of leased records
reports none, so a fetcher that has met a backlog sends a *refill*: a pull that accompanies its
settlement, and shares that log entry.

The consumer settles records by their offsets alone. The fetcher remembers the lease of each offset
(held_ranges.py), so its settlements are fenced like any others, and work through leader changes.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from cluster.tasks import TaskGroupClosing
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import in_turns, paced
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.held_ranges import (
    Disposal,
    HeldRange,
    HeldRanges,
    OffsetSettlement,
    Taken,
    cut_from,
    settle_request,
)
from node.delivery.queue.session.partition_pulls import PartitionPulls
from node.delivery.queue.session.pull import ANSWER_BYTES_MAX, RECORDS_MAX, sessions_of
from node.delivery.queue.session.settlement_plan import RANGES_MAX, SettlementPlan
from node.delivery.queue.session.settlements import SettlementForwarder
from node.delivery.queue.session.supply_feed import DemandPools
from node.log.read.request import MESSAGE_BYTES_MAX
from node.partition.queues.update import SettlementOutcome
from node.store.metadata.topics.model import Topic
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire

HELD_RANGES_MAX = 10_000  # A fetcher that holds this many is leased no more.
LEASED_PARTITIONS_MAX = 32  # in one fetch
LEASING_MAX = 32  # fetches of a node that hold records in memory
_SETTLE_TIMEOUT_S = 10.0
_PULL_TIMEOUT_S = 5.0
_PROBE_TIMEOUT_S = 1.0
_PROBE_EVERY_S = 10.0
_FIRST_PROBE_S = 0.1  # Even a fetch that must not wait gives the leaders this long to answer.
_REFILLS_MAX = 8  # in a row. Then the fetches that wait for a full queue get their turn.
_NODE_IN_SESSION = re.compile(r"[^/]*/@([0-9]{1,18})\.")
_SUCCESSES = bytes((SettlementOutcome.SETTLED, SettlementOutcome.ALREADY_SETTLED))


@dataclass(slots=True, eq=False)
class FetchSource:
    """Represents a partition of a queue. The owner keeps `topic` and `lease_ms` current."""

    topic: Topic
    subscription_id: str
    partition: int
    lease_ms: int
    held: HeldRanges = field(default_factory=HeldRanges)
    error: RequestRefused | None = None  # The owner clears it when it has reported it.
    is_taken_over: bool = False  # Earlier fetchers of the consumer hold none of its records.
    probe_at: float = 0.0  # the loop time from which the next probe is due
    is_settling: bool = False  # A settlement is on its way to the leader.
    excess: int = 0  # To finish a batch, the last pull got this many records more than it asked.
    refills_left: int = 0  # This is 0 unless the last pull got all that it asked for.
    was_left_out: bool = False  # None of its last leased records fitted into the response.

    @property
    def group_id(self) -> int:
        return self.topic.group_ids[self.partition]

    def fail(self, refused: RequestRefused) -> None:
        """Keeps the error for the owner, and has the next fetch probe the partition."""
        self.error = refused.with_traceback(None)
        self.probe_at = 0


class FetchLimits(NamedTuple):
    """Bounds a fetch. With `whole_batches`, it may exceed `records_max` to finish a batch."""

    records_max: int
    bytes_max: int
    whole_batches: bool


Leased = dict[FetchSource, list[wire.Delivery]]


class _PullReason(Enum):
    """Specifies why a fetch expects records from a partition."""

    REPORTED = auto()  # The leader's supply report shows some.
    REFILL = auto()  # A settlement in flight makes room for more of a backlog.
    UNREPORTED = auto()  # A probe has found some, or the report is outdated. The leader checks.


class _Claims:
    """Divides the record limit of a fetch among the partitions from which it will pull."""

    def __init__(self, records: int, woken: asyncio.Event) -> None:
        self.unclaimed = records
        self.records: dict[FetchSource, int] = {}
        self._woken = woken

    def add(self, source: FetchSource, offered: int) -> int:
        """Claims as many of the offered records as fit into the fetch, and returns their number."""
        records = min(offered, self.unclaimed)
        if not records or len(self.records) >= LEASED_PARTITIONS_MAX:
            return 0
        self.unclaimed -= records
        self.records[source] = self.records.get(source, 0) + records
        self._woken.set()
        return records

    def keep(self, is_wanted: Callable[[FetchSource], bool]) -> None:
        self.records = {one: records for one, records in self.records.items() if is_wanted(one)}


class _QueueWaiter:
    """Represents a fetch in the demand pool of one queue. It implements `Waiter`."""

    priority = 0
    is_selective = False

    def __init__(self, session_id: str, pool: DemandPool, sources: dict[int, FetchSource]) -> None:
        self.session_id = session_id
        self.pool = pool
        self.sources = sources  # by partition
        self.partitions = frozenset(sources)

    def enter_pool(self, claims: _Claims) -> None:
        """Has the pool's offers added to `claims`, now or later."""
        self._claims = claims
        self.pool.add(self)

    def offer(self, partition: int, records: int, window_parts: int) -> int:
        """Takes all that it can, because several small pulls cost more than one. It also claims
        the probable rest of a batch, for which another fetch would pull in vain."""
        source = self.sources[partition]
        claimed = self._claims.add(source, self.pool.supplies.unclaimed(partition))
        return claimed + source.excess if claimed else 0

    def offer_suspect(self, partition: int) -> bool:
        return self._claims.add(self.sources[partition], 1) > 0


_Waiters = dict[str, _QueueWaiter]  # by subscription id


@dataclass(eq=False)
class QueueFetcher:
    """Belongs to one connection, and serves one request at a time.

    `caller` names the consumer. When it begins to fetch a partition, the leader releases what
    earlier fetchers of that name hold there, since their node may have failed.
    """

    pulls: PartitionPulls
    pools: DemandPools
    settling: SettlementForwarder
    leasing: asyncio.Semaphore  # All fetchers of the node share it.
    caller: str
    nonce: str
    name: str

    def __post_init__(self) -> None:
        self._prefix = f"{sessions_of(self.caller)}@{self.pulls.router.node_id}.{self.nonce}."
        self._lease_time = self.pulls.router.running_clock.time  # as the leaders count leases
        self._pull_count = 0  # Each pull has a session, whose id is the prefix and this count.
        self._first_queue = 0  # It rotates, so that a queue with a backlog starves no other.
        self._holding: dict[FetchSource, None] = {}  # those that may have unsettled records
        self._found: dict[FetchSource, None] = {}  # those in which a probe has found records
        self._probing: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._may_wait = True

    def stop_waiting(self) -> None:
        """Makes this and every later fetch return with what is available."""
        self._may_wait = False
        self._woken.set()

    def leader_of(self, source: FetchSource) -> int:
        """Returns the node that leads the partition, or 0."""
        leadership = self.pulls.router.leadership(source.group_id)
        return leadership[0] if leadership else 0

    # --- fetching --------------------------------------------------------------------------------

    @asynccontextmanager
    async def fetch(
        self,
        sources: Sequence[FetchSource],
        limits: FetchLimits,
        wait_s: float,
        may_lease: Callable[[FetchSource], bool],
    ) -> AsyncIterator[Leased]:
        """Provides the records, of which there are none if the wait ends first. They count
        against the node's memory until the block ends. Failures are left in the sources."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._forget_expired()
        held_ranges = sum(len(source.held) for source in self._holding)
        records = min(limits.records_max, RECORDS_MAX) if held_ranges < HELD_RANGES_MAX else 0
        with ExitStack() as joined:
            waiters = await self._join_pools(sources, joined)
            if self._probing is None:
                self._start_probes(waiters, now)
            until = now + max(wait_s, _FIRST_PROBE_S if self._probing else 0)
            while (claims := await self._await_claims(waiters, records, until)).records:
                async with self.leasing:
                    claims.keep(may_lease)
                    if leased := await self._pull_claimed(claims, limits, waiters):
                        yield leased
                        return
                if loop.time() >= until:
                    break
        yield {}

    def _forget_expired(self) -> None:
        now = self._lease_time()
        for source in self._holding:
            source.held.expire(now)
        self._holding = {one: None for one in self._holding if one.is_settling or one.held}

    async def _join_pools(self, sources: Iterable[FetchSource], joined: ExitStack) -> _Waiters:
        """Subscribes to the supply reports of the sources, until `joined` is closed."""
        by_queue: dict[str, dict[int, FetchSource]] = {}
        for source in sources:
            by_queue.setdefault(source.subscription_id, {})[source.partition] = source
        queues = list(by_queue.items())
        first = self._first_queue = (self._first_queue + 1) % max(1, len(queues))
        waiters = _Waiters()
        async for subscription_id, wanted in paced(queues[first:] + queues[:first]):
            topic = next(iter(wanted.values())).topic
            pool = self.pools.join(topic, subscription_id, list(wanted))
            waiter = _QueueWaiter(self._prefix, joined.enter_context(pool), wanted)
            waiters[subscription_id] = waiter
        return waiters

    async def _await_claims(self, waiters: _Waiters, records: int, until: float) -> _Claims:
        """Returns when some partition is worth a pull, or without claims at loop time `until`.

        Reported records come first, then refills, and then what probes have found.
        """
        loop = asyncio.get_running_loop()
        claims = _Claims(records, self._woken)
        try:
            for waiter in waiters.values():
                waiter.enter_pool(claims)
            if not claims.records:
                for source in self._holding:
                    if source.is_settling and source.refills_left and _is_fetched(source, waiters):
                        claims.add(source, records)
            while True:
                for source in self._found:
                    if not claims.records and _is_fetched(source, waiters):
                        claims.add(source, records)
                self._found.clear()
                if claims.records or not self._may_wait or loop.time() >= until:
                    return claims
                self._woken.clear()
                await wait_at_most(until - loop.time(), self._woken.wait())
        finally:
            for waiter in waiters.values():
                waiter.pool.remove(waiter)

    async def _pull_claimed(
        self, claims: _Claims, limits: FetchLimits, waiters: _Waiters
    ) -> Leased:
        """Pulls from all claimed partitions at once."""
        leased = Leased()

        async def pull(source: FetchSource) -> None:
            waiter = waiters[source.subscription_id]
            reason = _pull_reason(source, waiter)
            request = self._pull_request(source, reason, claims, limits)
            deadline = self.pulls.router.write_deadline(_PULL_TIMEOUT_S)
            # A refill spends one of a series. Any other pull may begin a new series.
            refills_left = source.refills_left - 1 if reason is _PullReason.REFILL else _REFILLS_MAX
            source.refills_left = 0
            try:
                answer = await self.pulls.lease(source.group_id, request, deadline)
            except RequestRefused as refused:
                source.fail(refused)
                return
            records = self._hold(source, answer.deliveries)
            if not records:
                return
            leased[source] = list(answer.deliveries)
            unused = claims.records[source] + source.excess - records
            source.excess = max(0, records - request.records_max)
            if records >= request.records_max:
                source.refills_left = refills_left
            if reason is _PullReason.REPORTED and unused > 0:
                waiter.pool.release_claim(source.partition, unused)

        await ask_all(list(claims.records), pull)
        # Only the first partition of a response is sure to get a large record into it.
        return dict(sorted(leased.items(), key=lambda item: not item[0].was_left_out))

    async def return_unsent(self, leased: Leased, ends: Mapping[FetchSource, int]) -> None:
        """Releases the records from each end offset on, and removes them from the deliveries."""
        unsent = {}
        for source, deliveries in leased.items():
            cut = [one for delivery in deliveries for one in cut_from(delivery, ends[source])]
            deliveries[:] = [delivery for delivery in deliveries if delivery.ranges]
            source.was_left_out = not deliveries
            if cut:
                taken = await in_turns(source.held.take(sorted(cut)))
                unsent[source] = taken or []
        if unsent:
            await ask_all(list(unsent), lambda source: self._forward(source, unsent[source]))

    def _pull_request(
        self, source: FetchSource, reason: _PullReason, claims: _Claims, limits: FetchLimits
    ) -> own.PullPartitionRequest:
        """Returns the request for one partition's share of the limits."""
        self._pull_count += 1
        partitions = len(claims.records)
        return own.PullPartitionRequest(
            consumer=own.OpenConsumer(
                subscription_id=source.subscription_id,
                session_id=f"{self._prefix}{self._pull_count}",
                consumer_name=self.name,
                lease_ms=source.lease_ms,
                message_bytes_max=MESSAGE_BYTES_MAX,
                isolates_last_attempts=True,
                batch_records_max=RECORDS_MAX // partitions if limits.whole_batches else 0,
            ),
            # Reports are estimates, so the partitions also share what is unclaimed.
            records_max=claims.records[source] + claims.unclaimed // partitions,
            bytes_max=max(1, min(limits.bytes_max, ANSWER_BYTES_MAX) // partitions),
            omits_receipts=True,
            is_offered=reason is _PullReason.REPORTED,
            is_direct=reason is _PullReason.UNREPORTED,
        )

    def _hold(self, source: FetchSource, deliveries: Iterable[wire.Delivery]) -> int:
        """Remembers the leases, and returns the number of their records."""
        until = self._lease_time() + source.lease_ms / 1000
        records = 0
        for delivery in deliveries:
            self._holding[source] = None
            for leased in delivery.ranges:
                source.held.add(HeldRange(leased.first, leased.last, delivery.lease_id, until))
                records += leased.last - leased.first + 1
        return records

    # --- probing ---------------------------------------------------------------------------------

    def _start_probes(self, waiters: _Waiters, now: float) -> None:
        """Probes in the background, so that a silent leader delays no records."""
        due = [
            source
            for waiter in waiters.values()
            for partition, source in waiter.sources.items()
            if now >= source.probe_at or partition not in waiter.pool.supplies.reporting
        ]
        if due:
            self._probing = self._start(self._probe_all(due), "probe")

    async def _probe_all(self, sources: list[FetchSource]) -> None:
        router = self.pulls.router
        try:
            await ask_all(
                sources, self._probe, comes_last=lambda one: router.is_leaderless(one.group_id)
            )
        finally:
            self._probing = None

    async def _probe(self, source: FetchSource) -> None:
        """Asks a leader for errors and records. The first probe also takes the partition over."""
        request = own.PullLookRequest(
            subscription_id=source.subscription_id,
            session_id=self._prefix,
            caller="" if source.is_taken_over else sessions_of(self.caller),
        )
        try:
            answer = await self.pulls.take_over(
                source.group_id, request, Deadline(_PROBE_TIMEOUT_S)
            )
        except RequestRefused as refused:
            source.fail(refused)
            return
        source.error = None
        source.is_taken_over = True
        source.probe_at = asyncio.get_running_loop().time() + _PROBE_EVERY_S
        if answer.has_records:
            self._found[source] = None
            self._woken.set()

    # --- settling --------------------------------------------------------------------------------

    async def settle(
        self, source: FetchSource, settlements: Sequence[OffsetSettlement]
    ) -> asyncio.Future[RequestRefused | None]:
        """Starts to settle ascending, disjoint ranges. The result is None once they are durable.

        Raises RequestRefused, and settles nothing, if the fetcher does not hold all the records.
        """
        if len(settlements) > RANGES_MAX:
            raise bad_request("settlements", f"have more than {RANGES_MAX} ranges")
        source.held.expire(self._lease_time())
        if (taken := await in_turns(source.held.take(settlements))) is None:
            raise _not_held()
        if (settling := self._start(self._forward(source, taken), "settle")) is None:
            raise RequestRefused("NODE_DRAINING", "the node is stopping")
        source.is_settling = True
        settling.add_done_callback(lambda _: setattr(source, "is_settling", False))
        return asyncio.shield(settling)

    async def _forward(
        self, source: FetchSource, taken: Taken, *, is_interrupted: bool = False
    ) -> RequestRefused | None:
        """Sends settlements to the leader, and returns their error, if any. Renewed records, and
        those whose settlement has failed, are held again."""
        if not taken:
            return None
        request = await in_turns(settle_request(source.subscription_id, source.lease_ms, taken))
        request.is_interrupted = is_interrupted
        plan = SettlementPlan.of_request(source.partition, request, lambda _plan: None)
        deadline = self.pulls.router.write_deadline(_SETTLE_TIMEOUT_S)
        await self.settling.forward(source.topic, plan, deadline)
        if plan.error is not None or request.extended:
            renewed_until = self._lease_time() + source.lease_ms / 1000
            for held, disposal in taken:
                if disposal is Disposal.RENEW:
                    source.held.restore(held._replace(until=renewed_until))
                elif plan.error is not None:  # The consumer may try again.
                    source.held.restore(held)
            self._holding[source] = None
        if plan.error is not None:
            return plan.error
        failures = plan.outcomes.strip(_SUCCESSES)  # empty only if every byte is a success
        return _not_held() if failures else None

    def close(self, *, is_interrupted: bool) -> asyncio.Task[Any] | None:
        """Starts to release what it holds. Leases that this fails to end expire later. With
        `is_interrupted`, the node is stopping, and the releases are no failed attempts."""
        if self._probing is not None:
            self._probing.cancel()
        holding = list(self._holding)
        self._holding = {}

        async def release(source: FetchSource) -> None:
            taken = [(held, Disposal.RELEASE) for held in source.held]
            await self._forward(source, taken, is_interrupted=is_interrupted)

        return self._start(ask_all(holding, release), "release") if holding else None

    def _start[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T] | None:
        """Starts a background task, or returns None if the node is stopping."""
        with suppress(TaskGroupClosing):
            return self.pulls.tasks.start(work, name=f"fetcher's {name}")
        return None


def fetching_node(session_id: str) -> int:
    """Returns the node whose fetcher has opened a session, or 0 for any other session."""
    match = _NODE_IN_SESSION.match(session_id)
    return int(match[1]) if match else 0


def _is_fetched(source: FetchSource, waiters: _Waiters) -> bool:
    """Returns whether the current fetch includes a source that an earlier one has used."""
    waiter = waiters.get(source.subscription_id)
    return waiter is not None and waiter.sources.get(source.partition) is source


def _pull_reason(source: FetchSource, waiter: _QueueWaiter) -> _PullReason:
    if waiter.pool.supplies.has_supply(source.partition, waiter):
        return _PullReason.REPORTED
    may_refill = source.is_settling and source.refills_left > 0
    return _PullReason.REFILL if may_refill else _PullReason.UNREPORTED


def _not_held() -> RequestRefused:
    text = "the consumer does not hold all these records: their lease may have ended"
    return RequestRefused("LEASE_LOST", text)
