"""Serves a consumer that polls partitions of several queues, and settles records by their offsets.

A fetch waits in the demand pools, and leases what they offer with an ordinary pull from each such
partition. The fetcher remembers the leases, so its settlements are fenced like any others, and
work through leader changes.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_all
from node.base.work.runners import PacedItems
from node.base.work.steps import Steps, in_turns
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.held_runs import (
    Disposal,
    HeldRun,
    HeldRuns,
    OffsetSettlement,
    Taken,
)
from node.delivery.queue.session.pull import (
    ANSWER_BYTES_MAX,
    RECORDS_MAX,
    PullService,
    sessions_of,
)
from node.delivery.queue.session.settlements import RANGES_MAX, SettlementForwarder, SettlementPlan
from node.delivery.queue.session.supply_feed import DemandPools
from node.log.read.request import MESSAGE_BYTES_MAX
from node.partition.queues.turn import SettlementOutcome
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire

T = TypeVar("T")

HELD_RUNS_MAX = 10_000  # A fetcher that holds this many is leased no more.
LEASED_PARTITIONS_MAX = 32  # in one fetch
LEASING_MAX = 32  # fetches of a node that hold records in memory
_REJECTED = "the consumer rejected the record"
_SETTLE_S, _PULL_S, _LOOK_S = 10.0, 5.0, 1.0
_LOOK_EVERY_S = 10.0  # Supply reports do not show errors, such as those of a remote store.
_FIRST_LOOK_S = 0.1  # Even a fetch that must not wait gives the leaders this long to answer.
_JOINS = 100  # in one iteration of the event loop
_RENEWALS_MAX = 8  # in a row. Then the fetches that wait for a full queue get their turn.
_RUNS_PER_STEP, _RUN_US = 1_000, 3
_NODE_IN_SESSION = re.compile(r"[^/]*/@([0-9]{1,18})\.")
_SUCCESSES = bytes((SettlementOutcome.SETTLED, SettlementOutcome.ALREADY_SETTLED))


class FetchServices(NamedTuple):
    """Holds what all fetchers of a node share."""

    router: PartitionRouter
    pools: DemandPools
    pulls: PullService
    settling: SettlementForwarder
    leasing: asyncio.Semaphore
    tasks: TaskGroup


@dataclass(slots=True, eq=False)
class FetchSource:
    """Represents a partition of a queue. The owner keeps `topic` and `lease_ms` current."""

    topic: Topic
    subscription_id: str
    partition: int
    lease_ms: int
    held: HeldRuns = field(default_factory=HeldRuns)
    error: RequestRefused | None = None  # The owner clears it when it has reported it.
    is_taken_over: bool = False  # Earlier fetchers of the consumer hold none of its records.
    look_at: float = 0.0  # loop time
    is_settling: bool = False
    excess: int = 0  # The last pull has received this many records more than it asked for.
    renewals_left: int = 0  # This is 0 unless the last pull has met a backlog.
    was_left_out: bool = False  # None of its last leased records fitted into the response.

    @property
    def is_in_use(self) -> bool:
        return self.is_settling or bool(self.held)

    @property
    def group_id(self) -> int:
        return self.topic.group_ids[self.partition]


class FetchLimits(NamedTuple):
    """With `whole_batches`, a fetch may exceed `records_max` to finish a stored batch."""

    records_max: int
    bytes_max: int
    whole_batches: bool


Leased = dict[FetchSource, list[wire.Delivery]]


class _Offers:
    """Collects the records that the pools offer to one fetch, until it has enough."""

    def __init__(self, records: int, woken: asyncio.Event) -> None:
        self.records_left = records
        self.claims: dict[FetchSource, int] = {}
        self.woken = woken

    def claim(self, source: FetchSource, records: int) -> int:
        if len(self.claims) >= LEASED_PARTITIONS_MAX:
            return 0
        if records := min(records, self.records_left):
            self.records_left -= records
            self.claims[source] = self.claims.get(source, 0) + records
            self.woken.set()
        return records


class _QueueDemand:
    """Represents a fetch in the pool of one queue."""

    priority = 0
    is_selective = False

    def __init__(self, session_id: str, pool: DemandPool, sources: dict[int, FetchSource]) -> None:
        self.session_id = session_id
        self.pool = pool
        self.sources = sources
        self.partitions = frozenset(sources)
        self.offers: _Offers  # It is set whenever the demand enters the pool.

    def offer(self, partition: int, records: int, ways: int) -> int:
        """Takes all that it can, because several small pulls cost more than one. It also claims
        the probable rest of a batch, for which another fetch would pull in vain."""
        source = self.sources[partition]
        claimed = self.offers.claim(source, self.pool.unclaimed(partition))
        return claimed and claimed + source.excess

    def offer_suspect(self, partition: int) -> bool:
        return self.offers.claim(self.sources[partition], 1) > 0


class QueueFetcher:
    """Belongs to one connection, and serves one request at a time.

    `caller` names the consumer. When it begins to fetch a partition, the leader releases what
    earlier fetchers of that name hold there, since their node may have failed.
    """

    def __init__(self, services: FetchServices, caller: str, nonce: str, name: str) -> None:
        self._services = services
        self._caller = sessions_of(caller)
        self._prefix = f"{self._caller}@{services.router.node_id}.{nonce}."
        self._name = name
        self._pulls = self._turn = 0
        self._holding: dict[FetchSource, None] = {}
        self._found: dict[FetchSource, None] = {}  # A look has seen records there.
        self._looking: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._may_wait = True

    def stop_waiting(self) -> None:
        """Makes this and every later fetch return with what is available."""
        self._may_wait = False
        self._woken.set()

    def leader_of(self, source: FetchSource) -> int:
        """Returns the node that leads the partition, or 0."""
        leadership = self._services.router.leadership(source.group_id)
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
        now, records = loop.time(), min(limits.records_max, RECORDS_MAX)
        if self._count_held(now) >= HELD_RUNS_MAX:
            records = 0
        with ExitStack() as joined:
            demands = await self._join(sources, joined)
            self._start_looks(demands, now)
            until = now + max(wait_s, _FIRST_LOOK_S if self._looking else 0)
            while (offers := await self._wait(demands, records, until)).claims:
                async with self._services.leasing:
                    claims = {one: n for one, n in offers.claims.items() if may_lease(one)}
                    if leased := await self._lease(claims, offers.records_left, limits, demands):
                        yield leased
                        return
                if loop.time() >= until:
                    break
        yield {}

    def _count_held(self, now: float) -> int:
        for source in self._holding:
            source.held.expire(now)
        self._holding = {source: None for source in self._holding if source.is_in_use}
        return sum(len(source.held) for source in self._holding)

    async def _join(
        self, sources: Iterable[FetchSource], joined: ExitStack
    ) -> dict[str, _QueueDemand]:
        """Returns the demands by subscription id. Each fetch begins with another queue."""
        by_queue: dict[str, dict[int, FetchSource]] = {}
        for source in sources:
            by_queue.setdefault(source.subscription_id, {})[source.partition] = source
        queues, demands = list(by_queue.items()), {}
        self._turn = start = (self._turn + 1) % max(1, len(queues))
        async for subscription_id, wanted in PacedItems(queues[start:] + queues[:start], _JOINS):
            topic = next(iter(wanted.values())).topic
            pool = joined.enter_context(
                self._services.pools.join(topic, subscription_id, [*wanted])
            )
            demands[subscription_id] = _QueueDemand(self._prefix, pool, wanted)
        return demands

    async def _wait(self, demands: dict[str, _QueueDemand], records: int, until: float) -> _Offers:
        loop, offers = asyncio.get_running_loop(), _Offers(records, self._woken)
        try:
            for demand in demands.values():
                demand.offers = offers
                demand.pool.add(demand)
            for source in self._holding if not offers.claims else ():
                # A queue at its limit of leased records reports no supply until they are settled.
                # A pull that does not wait for that shares the entry of the settlement.
                if source.is_settling and source.renewals_left and _is_wanted(source, demands):
                    offers.claim(source, records)
            while True:
                found, self._found = self._found, {}
                for source in found:
                    if _is_wanted(source, demands) and not offers.claims:
                        offers.claim(source, records)
                if offers.claims or not self._may_wait or loop.time() >= until:
                    return offers
                self._woken.clear()
                await wait_at_most(until - loop.time(), self._woken.wait())
        finally:
            for demand in demands.values():
                demand.pool.remove(demand)

    async def _lease(
        self,
        claims: dict[FetchSource, int],
        spare: int,
        limits: FetchLimits,
        demands: dict[str, _QueueDemand],
    ) -> Leased:
        """Reports are estimates, so the partitions also share the `spare` part of the limit."""
        leased, ways = Leased(), len(claims)

        async def pull(source: FetchSource) -> None:
            request = self._pull_request(source, claims[source] + spare // ways, ways, limits)
            demand = demands[source.subscription_id]
            request.is_offered = demand.pool.has_supply(source.partition, demand)
            renewals = source.renewals_left if source.is_settling and not request.is_offered else 0
            request.is_direct, source.renewals_left = not (request.is_offered or renewals), 0
            try:
                answer = await self._services.pulls.lease(
                    source.group_id, request, Deadline(_PULL_S)
                )
            except RequestRefused as refused:
                source.error, source.look_at = refused.with_traceback(None), 0
                return
            if records := self._hold(source, answer.deliveries):
                leased[source] = list(answer.deliveries)
                excess, source.excess = source.excess, max(0, records - request.records_max)
                if records >= request.records_max:
                    source.renewals_left = (renewals or _RENEWALS_MAX + 1) - 1
                if request.is_offered and (unused := claims[source] + excess - records) > 0:
                    demand.pool.release_claim(source.partition, unused)

        await ask_all(list(claims), pull)
        # Only the first partition of a response is sure to get a large record into it.
        return dict(sorted(leased.items(), key=lambda item: not item[0].was_left_out))

    async def return_unsent(self, leased: Leased, ends: Mapping[FetchSource, int]) -> None:
        """Releases the records from each end offset on, and removes them from the deliveries."""
        unsent = {}
        for source, deliveries in leased.items():
            cut = [run for delivery in deliveries for run in _cut(delivery, ends[source])]
            deliveries[:] = [delivery for delivery in deliveries if delivery.ranges]
            source.was_left_out = not deliveries
            if cut:
                taken = await in_turns(source.held.take(sorted(cut)))
                unsent[source] = taken or []
        if unsent:
            await ask_all(list(unsent), lambda source: self._forward(source, unsent[source]))

    def _pull_request(
        self, source: FetchSource, records: int, ways: int, limits: FetchLimits
    ) -> own.PullPartitionRequest:
        self._pulls += 1
        request = own.PullPartitionRequest(
            records_max=records,
            bytes_max=max(1, min(limits.bytes_max, ANSWER_BYTES_MAX) // ways),
            omits_receipts=True,
        )
        consumer = request.consumer
        consumer.subscription_id, consumer.lease_ms = source.subscription_id, source.lease_ms
        consumer.session_id, consumer.consumer_name = f"{self._prefix}{self._pulls}", self._name
        consumer.message_bytes_max, consumer.isolates_last_attempts = MESSAGE_BYTES_MAX, True
        consumer.batch_records_max = RECORDS_MAX // ways if limits.whole_batches else 0
        return request

    def _hold(self, source: FetchSource, deliveries: Iterable[wire.Delivery]) -> int:
        """Remembers the leases, and returns the number of their records."""
        until, records = asyncio.get_running_loop().time() + source.lease_ms / 1000, 0
        for delivery in deliveries:
            self._holding[source] = None
            for leased in delivery.ranges:
                source.held.add(HeldRun(leased.first, leased.last, delivery.lease_id, until))
                records += leased.last - leased.first + 1
        return records

    def _start_looks(self, demands: dict[str, _QueueDemand], now: float) -> None:
        """Asks the leaders in the background, so that a silent one delays no records."""
        if self._looking is None and (
            due := [
                source
                for demand in demands.values()
                for partition, source in demand.sources.items()
                if now >= source.look_at or partition not in demand.pool.reporting
            ]
        ):
            self._looking = self._start(self._look_at_all(due), "look")

    async def _look_at_all(self, sources: list[FetchSource]) -> None:
        router = self._services.router
        try:
            await ask_all(
                sources, self._look, comes_last=lambda one: router.is_leaderless(one.group_id)
            )
        finally:
            self._looking = None

    async def _look(self, source: FetchSource) -> None:
        request = own.PullLookRequest(
            subscription_id=source.subscription_id,
            session_id=self._prefix,
            caller="" if source.is_taken_over else self._caller,
        )
        try:
            answer = await self._services.pulls.take_over(
                source.group_id, request, Deadline(_LOOK_S)
            )
        except RequestRefused as refused:
            source.error, source.look_at = refused.with_traceback(None), 0
            return
        source.error, source.is_taken_over = None, True
        source.look_at = asyncio.get_running_loop().time() + _LOOK_EVERY_S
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
        source.held.expire(asyncio.get_running_loop().time())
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
        if not taken:
            return None
        request = await in_turns(_settle_request(source, taken))
        request.is_interrupted = is_interrupted
        plan = SettlementPlan.of_request(source.partition, request, lambda _plan: None)
        await self._services.settling.forward(source.topic, plan, Deadline(_SETTLE_S))
        if plan.error is not None or request.extended:
            renewed_until = asyncio.get_running_loop().time() + source.lease_ms / 1000
            for run, disposal in taken:
                if disposal is Disposal.RENEW:
                    source.held.restore(run._replace(until=renewed_until))
                elif plan.error is not None:  # The consumer may try again.
                    source.held.restore(run)
            self._holding[source] = None
        return plan.error or (_not_held() if plan.outcomes.strip(_SUCCESSES) else None)

    def close(self, *, is_interrupted: bool) -> asyncio.Task[None] | None:
        """Starts to release what it holds. Leases that this fails to end expire later. With
        `is_interrupted`, the node is stopping, and the releases are no failed attempts."""
        if self._looking is not None:
            self._looking.cancel()
        holding, self._holding = list(self._holding), {}

        async def release(source: FetchSource) -> None:
            taken = [(run, Disposal.RELEASE) for run in source.held]
            await self._forward(source, taken, is_interrupted=is_interrupted)

        async def release_all() -> None:
            await ask_all(holding, release)

        return self._start(release_all(), "release") if holding else None

    def _start(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T] | None:
        with suppress(TaskGroupClosing):
            return self._services.tasks.start(work, name=f"fetcher's {name}")
        return None


def fetching_node(session_id: str) -> int:
    """Returns the node whose fetcher has opened a session, or 0 for any other session."""
    return int(found[1]) if (found := _NODE_IN_SESSION.match(session_id)) else 0


def _is_wanted(source: FetchSource, demands: dict[str, _QueueDemand]) -> bool:
    demand = demands.get(source.subscription_id)
    return demand is not None and demand.sources.get(source.partition) is source


def _cut(delivery: wire.Delivery, end: int) -> list[OffsetSettlement]:
    """Removes the leased offsets from `end` on, and returns them."""
    cut = []
    for place in reversed(range(len(delivery.ranges))):
        leased = delivery.ranges[place]
        if leased.last >= end:
            cut.append(OffsetSettlement(max(leased.first, end), leased.last, Disposal.UNSENT))
            if leased.first < end:
                leased.last = end - 1
            else:
                del delivery.ranges[place]
    return cut


def _settle_request(source: FetchSource, taken: Taken) -> Steps[own.SettleRequest]:
    request = own.SettleRequest(subscription_id=source.subscription_id)
    for number, ((first, last, lease_id, _), disposal) in enumerate(taken, 1):
        count = last - first + 1
        if disposal is Disposal.UNSENT:
            request.undelivered.append(len(request.returned) // 5)
        if disposal in (Disposal.RELEASE, Disposal.UNSENT):
            request.returned.extend((lease_id, first, count, 0, 0))
        elif disposal is Disposal.REJECT:
            request.given_up.add(lease_id=lease_id, first=first, count=count, reason=_REJECTED)
        elif disposal is Disposal.RENEW:
            request.extended_ranges.extend((len(request.extended) // 2, first, count))
            request.extended.extend((lease_id, source.lease_ms))
        else:
            request.settled.extend((lease_id, first, count))
        if number % _RUNS_PER_STEP == 0:
            yield _RUNS_PER_STEP * _RUN_US
    return request


def _not_held() -> RequestRefused:
    text = "the consumer does not hold all these records: their lease may have ended"
    return RequestRefused("LEASE_LOST", text)
