"""Answers the requests for Redis consumer groups on the leader of their partition.

A group is a queue subscription, and a step is one operation on it. Steps go through the log (see
`proposer`). A read carries a window, which lists the entries that it may deliver. The state machine
postpones a read whose window is outdated, and the leader then plans it again. A result has only ids
and offsets, so the leader adds the records, called bodies.

A caller on this node may register an EarlyRead, which encodes the expected reply while the step is
being committed. A *confined* caller has no right on the topic beyond the subscription.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf
from weakref import WeakKeyDictionary

from google.protobuf.empty_pb2 import Empty

from cluster.tasks import TaskGroup
from node.base.records.batches import records_of
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.delivery.queue.coverage import PacedFilter, precedes_start
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.leader.lifetime import abandoned
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.leader.registry import view_queue
from node.delivery.redis_groups.early_read import EarlyRead
from node.delivery.redis_groups.proposer import StepProposer
from node.delivery.redis_groups.reports import describe_group, pending_page
from node.delivery.redis_groups.throttling import DELIVERING, is_closed, throttle
from node.delivery.redis_groups.window import (
    WAIT_S,
    WINDOW_BATCHES,
    count_expected,
    count_readable,
    fetch_window,
    is_stopped_by_group,
    needs_scheduler,
)
from node.log.redis_streams import index
from node.log.redis_streams.pages import fill_at
from node.partition.commands import QUEUE_ROWS_MAX, SESSIONS_MAX
from node.partition.queues.queue import Queue
from node.partition.redis_groups.group import PENDING_MAX
from node.partition.redis_groups.ids import columns_of, id_message, id_of, ids_of
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter
from node.store.metadata.read_only import stored_id
from node.store.metadata.topics.model import Subscription
from node.store.replica.fetching import Fetcher, OptionalFetcher
from node.store.replica.local import LocalReplica
from node.store.tiering.errors import NotCached
from node.v1 import pending_pb2 as pb

_Step = pb.GroupStep
_READS = (_Step.KIND_READ_NEW, _Step.KIND_READ_HISTORY, _Step.KIND_CLAIM, _Step.KIND_AUTO_CLAIM)
_FORCING = (_Step.KIND_CLAIM, _Step.KIND_NACK)  # the steps that have the option FORCE
_PLANS_MAX = 8  # attempts at a read that keeps being postponed
_SEEN_LOGGED_MS = 10_000  # A read that finds nothing is logged this often for each consumer.
_LIMITS = {
    "consumers_per_group": (SESSIONS_MAX, "consumers, and each of them has pending entries"),
    "pending_entries_per_group": (PENDING_MAX, "pending entries; acknowledge some"),
    "rows_per_queue": (QUEUE_ROWS_MAX, "rows of waiting records"),
}


class RedisGroupLeader:
    """The leader's side of RedisGroupService. All of its operations are safe to repeat."""

    def __init__(self, router: PartitionRouter, find: FindQueue, tasks: TaskGroup) -> None:
        self._router = router
        self._find = find
        self._proposer = StepProposer(router, tasks)
        # The times of empty reads, by consumer, which the log does not have.
        self._seen_at_ms: WeakKeyDictionary[QueueLeader, dict[bytes, int]] = WeakKeyDictionary()
        self.early_reads: dict[tuple[int, int], EarlyRead] = {}  # by caller and sequence
        offer = router.offer
        self.step = offer("pending.step", self._step, changes=True, edits_request=True)
        self.bodies = offer("pending.bodies", self._bodies)
        self.wait = offer("pending.wait", self._wait)
        self.query = offer("pending.query", self._query)
        self.info = offer("pending.info", self._info)
        self.locate = offer("pending.locate", self._locate, edits_request=True)
        self.connected = offer("pending.connected", self._connected)
        # A shared partition must not be parked while nodes report connected consumers.
        router.instances.rests.append(lambda local: 0 if local.redis.readers.has_reports() else inf)

    async def _leader(self, local: LocalReplica, subscription_id: str) -> QueueLeader:
        if local.store.machine.queues.get(subscription_id) is None:
            await local.group.read_index()  # A deposed leader may have missed its creation.
        return self._find_known(local.group_id, subscription_id)

    def _view(self, local: LocalReplica, subscription_id: str) -> tuple[Queue, QueueLeader | None]:
        return view_queue(self._router.catalog, self._find_known, local, subscription_id)

    def _find_known(self, group_id: int, subscription_id: str) -> QueueLeader:
        """Finds the queue's leader. Raises LeaderNotReady, which the router retries, if it has
        none."""
        try:
            return self._find(group_id, subscription_id)
        except RequestRefused as refused:
            if refused.reason != "NO_LEADER":
                raise
            raise LeaderNotReady(refused.error.message) from refused

    async def _step(self, local: LocalReplica, request: pb.StepRequest) -> pb.StepResponse:
        leader = await self._leader(local, request.subscription_id)
        step = request.step
        if step.kind == _Step.KIND_READ_NEW:
            await _admit_reader(leader)
        tokens = 0
        if leader.gate.is_active and step.kind in DELIVERING and not step.just_id:
            tokens = await throttle(leader, step)
        if step.force and step.entries.ms and step.kind in _FORCING:
            if (row := self._router.catalog.subscription_by_id(request.subscription_id)) is None:
                raise LeaderNotReady("this node does not know the subscription")
            await drop_uncovered(leader, row, request)
        early = self.early_reads.get((step.caller, step.sequence))
        fetcher = Fetcher()
        for _ in range(_PLANS_MAX):
            if step.kind == _Step.KIND_READ_NEW:
                await fetch_window(leader, step.count, self._router.catalog, fetcher)
            result = await self._submit(local, leader, step, early)
            if not result.is_postponed:
                break
            if step.kind != _Step.KIND_READ_NEW:
                raise LeaderNotReady("a transaction is acknowledging one of the entries")
            if await fetcher.read(is_stopped_by_group, leader, self._router.catalog):
                text = "a Redis consumer group cannot read the next message, which belongs to a"
                raise RequestRefused("BAD_REQUEST", f"{text} message group")
        else:
            raise LeaderNotReady("the next entries are not ready for delivery")
        if tokens:
            leader.gate.put_back(tokens - len(result.entries.ms))
        if result.limit or result.is_late:
            raise _refusal_of(result)
        response = pb.StepResponse()
        response.result.CopyFrom(result)
        if step.kind in _READS and not step.just_id:
            offsets = result.entries.offsets[:]
            # The size of the window may have cut the read short.
            if step.kind == _Step.KIND_READ_NEW and WINDOW_BATCHES <= len(offsets) < step.count:
                readable, _ = count_readable(leader)
                response.has_more = readable > 0
            if early is None or not early.take(offsets, response.bodies):
                response.bodies.SetInParent()
                with suppress(NotCached):  # The caller asks for the rest.
                    response.bodies.done = await fill_at(response.bodies.page, local.store, offsets)
        if step.kind == _Step.KIND_READ_NEW and not leader.has_ended:
            leader.count_delivered(len(result.entries.ms))
        return response

    async def _submit(
        self, local: LocalReplica, leader: QueueLeader, step: pb.GroupStep, early: EarlyRead | None
    ) -> pb.StepResult:
        is_next = self._proposer.is_idle(leader)
        result = self._proposer.submit(local, leader, step)
        try:
            if early is not None and is_next:
                await early.prepare(leader, step.count)
            return await result
        finally:
            result.cancel()

    async def _bodies(self, local: LocalReplica, request: pb.EntryColumns) -> pb.EntryBodies:
        bodies = pb.EntryBodies()
        bodies.done = await fill_at(bodies.page, local.store, request.offsets[:])
        return bodies

    async def _wait(
        self, local: LocalReplica, request: pb.GroupWaitRequest
    ) -> pb.GroupWaitResponse:
        """Reports whether a read is worth a log entry. A request with a consumer is a poll, which
        does not wait for entries. Other requests wait for up to WAIT_S."""
        leader = await self._leader(local, request.subscription_id)
        await _admit_reader(leader)
        if request.HasField("consumer"):
            if not self._needs_step(leader, request):
                await local.group.read_index()
            return pb.GroupWaitResponse(should_read=self._needs_step(leader, request))
        local.redis.adding_listeners.append(leader.supply.review_soon)
        try:
            should_read = await leader.supply.wait_for_records(
                WAIT_S,
                partial(count_expected, local, leader, _min_idle_ms(request)),
                since_ms=request.since_ms,
                records=request.count,
            )
        finally:
            local.redis.adding_listeners.remove(leader.supply.review_soon)
        return pb.GroupWaitResponse(should_read=should_read)

    def _needs_step(self, leader: QueueLeader, request: pb.GroupWaitRequest) -> bool:
        """Returns whether a poll must go through the log. If not, its time is noted in memory."""
        group = leader.queue.group
        now_ms = leader.reader.store.stamp().wall_time_ms
        consumer = None if group is None else group.consumers.get(request.consumer)
        if leader.has_ended or consumer is None or now_ms - consumer.seen_at_ms >= _SEEN_LOGGED_MS:
            return True
        readable, _ = count_readable(leader, _min_idle_ms(request))
        is_open = not (leader.gate.is_active and is_closed(leader))
        if is_open and (readable > 0 or needs_scheduler(leader)):
            return True
        seen = self._seen_at_ms.setdefault(leader, {})
        seen.pop(request.consumer, None)
        seen[request.consumer] = now_ms
        if len(seen) > SESSIONS_MAX:
            del seen[next(iter(seen))]
        return False

    async def _connected(self, local: LocalReplica, request: pb.ConnectedConsumers) -> Empty:
        local.redis.readers.report(request.subscription_id, request.node_id, list(request.names))
        return Empty()

    async def _query(self, local: LocalReplica, request: pb.PendingQuery) -> pb.PendingPage:
        await local.group.read_index()
        queue, _ = self._view(local, request.subscription_id)
        return pending_page(queue, request, local.store.stamp().wall_time_ms)

    async def _info(
        self, local: LocalReplica, request: pb.GroupInfoRequest
    ) -> pb.GroupInfoResponse:
        await local.group.read_index()
        store = local.store
        fetcher = OptionalFetcher()
        response = pb.GroupInfoResponse(now_ms=store.stamp().wall_time_ms)
        for subscription_id in request.subscription_ids:
            known_id = stored_id(self._router.catalog, local, subscription_id)
            if (queue := store.machine.queues.get(known_id)) is None:
                continue
            seen = None
            if request.with_consumers:
                _, leader = self._view(local, subscription_id)
                seen = {} if leader is None else self._seen_at_ms.get(leader, {})
            await describe_group(store, queue, seen, response, fetcher)
            response.groups[-1].subscription_id = subscription_id
        return response

    async def _locate(self, local: LocalReplica, step: pb.GroupStep) -> pb.GroupStep:
        """Fills in the id and the position at which a new group begins."""
        await local.group.read_index()
        store = local.store
        if not step.HasField("id"):
            step.id.CopyFrom(id_message(index.visible_last_id(store)))
        step.position = min(index.offset_after(store, id_of(step.id)), store.machine.stable_offset)
        return step


def _refusal_of(result: pb.StepResult) -> RequestRefused:
    """Returns the error for a step that has hit a limit or was late."""
    if result.limit:
        value, what = _LIMITS[result.limit]
        text = f"the group has {value} {what}"
        return RequestRefused("QUOTA", text, retriable=False, limit=(result.limit, value))
    return RequestRefused("OUTCOME_UNKNOWN", "the command arrived too late")


async def _admit_reader(leader: QueueLeader) -> None:
    """Counts a read as a use of the queue, or refuses it if the queue promises an order or
    exclusive use, which a consumer without a connection cannot honour."""
    settings = leader.settings()
    for name in ("ordered_by_key", "single_active_consumer"):
        if getattr(settings, name):
            text = f"a Redis consumer group cannot read a subscription with the setting {name}"
            raise RequestRefused("BAD_REQUEST", text)
    if leader.consumers.presence.exclusive_session_id:
        raise RequestRefused("OPERATION_CONFLICT", "the queue has an exclusive consumer")
    if leader.lifetime.abandon_if_due():
        raise abandoned()
    await leader.record_pull()


def _min_idle_ms(request: pb.GroupWaitRequest) -> int | None:
    return request.min_idle_ms if request.HasField("min_idle_ms") else None


async def drop_uncovered(leader: QueueLeader, row: Subscription, request: pb.StepRequest) -> None:
    """Keeps the option FORCE from adding records that the subscription would not deliver.

    It removes their ids from the request, unless they are already pending. An id that the stream
    lacks goes too, because it could be added before the step is applied.
    """
    queue = leader.queue
    store = leader.reader.store
    filters = PacedFilter(leader.settings())
    if filters.is_empty and not request.is_confined:
        return
    requested_ids = list(ids_of(request.step.entries))
    covered = set[int]()
    batch_offset = -1
    bodies: Sequence[bytes] = ()
    ids = sorted(set(requested_ids))
    fetcher = Fetcher()
    for entry_id, offset in zip(ids, await index.offsets_of_ids(store, ids), strict=True):
        if queue.group is None or queue.group.pending.get(entry_id) is None:
            if (stored := await fetcher.read(store.find, offset)) is None:
                continue
            # A seek can make older records due again.
            is_settled = request.is_confined and queue.settled.holds_all(offset, 1)
            if is_settled and precedes_start(row, queue, stored, offset):
                continue
            if not filters.is_empty:
                if batch_offset != stored.base_offset:
                    batch_offset = stored.base_offset
                    bodies = records_of(await fetcher.read(store.batch, stored))
                    await asyncio.sleep(0)
                if await filters.excludes(bodies[offset - batch_offset]):
                    continue
        covered.add(entry_id)
        await pause_if_due()
    request.step.entries.CopyFrom(columns_of([one for one in requested_ids if one in covered]))
