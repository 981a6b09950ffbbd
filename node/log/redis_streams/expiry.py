"""Serves EXPIRE and TTL on the leaders of Redis streams, and deletes the expired streams.

A stream first expires in its own log, which orders that with every XADD, EXPIRE and PERSIST. Only
then is its topic deleted. Requests wait meanwhile, and end as for any deleted topic.

    timer runs ──► due ──► open transactions end ──► EXPIRED is logged ──► topic is deleted

A stream is *due* when its deadline has passed by the *confirmed* time, which lags after a forward
jump of the clocks. A deadline is *undecided* while the transaction that set it is open. The
dead letters of the stream's groups outlast it in remnants.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from google.protobuf.empty_pb2 import Empty

from cluster.api import (
    Cluster,
    ProposalLost,
    ProposalOutcomeUnknown,
    RaftRefused,
    Throttled,
    peer_method,
)
from cluster.controller.commands import Done
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, backoff_s, poll_until
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.log.events.service import EventLog
from node.log.read.held_back import await_transactions
from node.partition.commands import ChangeEntries, EntriesChanged
from node.partition.redis_streams.expiry import EXPIRED, NEVER
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.events.resources import Target
from node.store.metadata.former_queues import is_topic_of_remnants
from node.store.metadata.partition_router import (
    LeaderNotReady,
    PartitionRouter,
    propose,
    topic_deleted,
)
from node.store.metadata.protection import records_protection
from node.store.metadata.read_only import read_only_refusal
from node.store.metadata.remnants import Deletion, DeletionPlan, sparing_letters
from node.store.metadata.topics.commands import DeleteTopic
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.v1 import entries_pb2 as pb

ChangeStream = Callable[[LocalReplica, pb.ChangeEntriesRequest], Awaitable[pb.EntryResult]]
PlanDeletion = Callable[[Target], Awaitable[DeletionPlan]]

_DELETIONS_AT_ONCE = 128  # Those of shared topics share entries of the controller.
_FAILURES = (RequestRefused, RaftRefused, ProposalLost, ProposalOutcomeUnknown, LeaderNotReady)
_LAG_MS_MAX = 5_000  # Confirmed time that lags by more will catch up at once, after a clock jump.
_WAIT_S_MAX = 86_400.0
_REMOVED_POLL_S = 0.005

_AWAIT_REMOVALS = peer_method("expiry.await", Empty, Empty)


@dataclass(eq=False, repr=False)
class StreamExpiry:
    """Has a timer for each stream with a deadline that this node leads. `change_entries` proposes
    the changes that clients request."""

    _cluster: Cluster
    _router: PartitionRouter
    _access: CatalogAccess
    _change_entries: ChangeStream
    _plan_deletion: PlanDeletion
    _events: EventLog
    _tasks: TaskGroup

    def __post_init__(self) -> None:
        self._calls = self._cluster.calls
        self._timers: dict[int, asyncio.TimerHandle] = {}  # by group
        self._removing: set[int] = set()  # the groups for which `_remove` runs; they have no timer
        self._spared: set[int] = set()  # the due groups whose deletion must wait
        self._deletions = asyncio.Semaphore(_DELETIONS_AT_ONCE)
        self._calls.serve(_AWAIT_REMOVALS, self._await_removals_here)
        # Every operation on entries or consumer groups checks the deadline first.
        self._router.runner.guard(("entries.", "pending."), self._refuse_if_due)
        self._router.watch_led(self._review)
        # An idle shared topic may stay unloaded only until its deadline.
        self._router.instances.rests.append(_time_to_deadline_ms)
        self._router.watch_read_only(self._review_all)
        self._review_all()

    def _review_all(self) -> None:
        for local in self._router.led():
            self._review(local.group_id)

    async def change(self, local: LocalReplica, request: pb.ChangeEntriesRequest) -> pb.EntryResult:
        """Makes any change to a stream, and resets its timer if the deadline may have moved."""
        change = request.change
        if change.expiry_rules:
            for rule in change.expiry_rules:
                if not rule.is_relative and NEVER < rule.ms <= _passed_ms(local):
                    rule.ms = EXPIRED
        try:
            return await self._change_entries(local, request)
        except RequestRefused:
            self._refuse_if_due(local)
            raise
        except asyncio.CancelledError:
            if change.expiry_rules:  # The proposal may still be applied.
                self._start(self._review_when_applied(local, local.group.last_index))
            raise
        finally:
            if change.expiry_rules:
                self._review(local.group_id)

    async def deadline(self, local: LocalReplica, _request: Empty) -> pb.StreamDeadline:
        """Returns the committed deadline and the leader's time, for TTL."""
        await local.group.read_index()
        store = local.store
        await await_transactions(store, lambda: bool(store.machine.entries.expiry.undecided))
        self._refuse_if_due(local)
        deadline_ms = store.machine.entries.expiry.committed_ms
        now = store.stamp()
        is_dated_ahead = store.clock.ignored_jump().precedes(deadline_ms)
        now_ms = now.date_ms if is_dated_ahead else now.wall_time_ms
        return pb.StreamDeadline(deadline_ms=deadline_ms, now_ms=now_ms)

    async def await_removals(self) -> None:
        """Waits at most FRESH_S for the deletion of the streams that any node has found due."""
        router = self._router
        nodes = [one.node_id for one in router.catalog.members() if router.reaches(one.node_id)]
        await ask_all(nodes, lambda n: self._calls.try_ask(n, _AWAIT_REMOVALS, Empty(), FRESH_S))

    async def _await_removals_here(self, _request: Empty) -> Empty:
        begun = self._removing.copy()
        await poll_until(
            lambda: begun.isdisjoint(self._removing), _REMOVED_POLL_S, Deadline(FRESH_S)
        )
        return Empty()

    def _refuse_if_due(self, local: LocalReplica) -> None:
        """Makes a request to an expired stream retry, until it is deleted or has a new deadline."""
        if _is_due(local) and not (self._is_read_only(local) or local.group_id in self._spared):
            if self._is_deleted(local):
                raise topic_deleted()
            self._review(local.group_id)
            raise LeaderNotReady("the key has expired, and is being deleted")

    def _is_deleted(self, local: LocalReplica) -> bool:
        topic = self._router.catalog.topic(local.topic)
        return topic is None or is_topic_of_remnants(topic)

    def _is_read_only(self, local: LocalReplica) -> bool:
        """A read-only key outlives its deadline until its source deletes it or it is writable."""
        return read_only_refusal(self._router.catalog, local.topic) is not None

    async def _review_when_applied(self, local: LocalReplica, index: int) -> None:
        store = local.store
        await poll_until(
            lambda: not store.leader_term or store.machine.applied_index >= index, RETRY_S
        )
        self._review(local.group_id)

    def _review(self, group_id: int) -> None:
        """Sets or cancels the stream's timer, or begins its removal."""
        if (timer := self._timers.pop(group_id, None)) is not None:
            timer.cancel()
        local = self._router.led_here(group_id, loads=False)
        if local is None or not _is_due(local) or _has_expired(local):
            self._spared.discard(group_id)
        if local is None or group_id in self._removing or self._is_read_only(local):
            return
        store = local.store
        if self._router.catalog.is_hidden(local.topic):  # A restore may bring a deadline.
            wait_s = SLOW_RETRY_S
        elif (deadline_ms := store.machine.entries.expiry.earliest_ms) == NEVER:
            return
        elif _is_due(local):
            if self._is_deleted(local):
                return
            self._removing.add(group_id)
            self._start(self._remove(local))
            return
        else:
            wait_s = _time_to_review_s(local, deadline_ms)
        self._review_after(wait_s, group_id)

    def _review_after(self, wait_s: float, group_id: int) -> None:
        loop = asyncio.get_running_loop()
        self._timers[group_id] = loop.call_later(wait_s, self._review, group_id)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        with suppress(TaskGroupClosing):
            self._tasks.start(work, name="key expiry")

    async def _remove(self, local: LocalReplica) -> None:
        """Takes steps until the topic is gone, or the stream is no longer due or is spared."""
        failures = 0
        try:
            while topic := self._router.catalog.topic(local.topic):
                if not _is_due(local) or self._is_read_only(local) or self._is_deleted(local):
                    break
                try:
                    await self._try_removal(local, topic)
                except _FAILURES:
                    failures += 1
                    await asyncio.sleep(backoff_s(failures, RETRY_S, SLOW_RETRY_S))
                if local.group_id in self._spared:
                    self._review_after(SLOW_RETRY_S, local.group_id)
                    return
        finally:
            self._removing.discard(local.group_id)
        if topic is not None:
            self._review(local.group_id)

    async def _try_removal(self, local: LocalReplica, topic: Topic) -> None:
        """Takes the next step: awaiting transactions or dead letters, logging the expiry, or
        deleting the topic."""
        store = local.store
        expiry = store.machine.entries.expiry
        deadline_ms = expiry.deadline_ms  # A client may change it during a wait.
        target = Target(self._router.catalog, topic)
        if deadline_ms == EXPIRED:
            await self._delete(target)
        elif expiry.undecided:
            await await_transactions(store, lambda: bool(expiry.undecided))
        elif await self._may_delete(target):
            self._spared.discard(local.group_id)
            await propose_change(local, pb.EntryChange(expire_ms=deadline_ms))
        elif _is_due(local) and not _has_expired(local):
            self._spared.add(local.group_id)

    async def _may_delete(self, target: Target) -> bool:
        if await self._plan_deletion(target) is DeletionPlan.POSTPONE:
            return False
        return not records_protection(target.catalog, target.topic)

    async def _delete(self, target: Target) -> None:
        """Asks for the plan again, because another leader may have logged the expiry."""
        catalog = self._router.catalog
        plan = await self._plan_deletion(target)
        spares_letters = plan is not DeletionPlan.DELETE_ALL

        def command() -> Deletion:
            deletion = DeleteTopic(topic_id=target.topic.topic_id)
            return sparing_letters(catalog, deletion) if spares_letters else deletion

        event = target.event("KeyExpiry", "the time that a Redis client had set was up")
        async with self._deletions, self._events.deleting(target, event):
            await self._access.submit(command, Done, Deadline(HOLD_S))


async def propose_change(local: LocalReplica, change: pb.EntryChange) -> pb.EntryResult:
    try:
        reply = await propose(local, ChangeEntries(local.store.stamp(), change.SerializeToString()))
    except Throttled as error:
        raise LeaderNotReady(str(error)) from error
    assert isinstance(reply, EntriesChanged), f"{reply!r} to a change of a stream"
    return pb.EntryResult.FromString(reply.result)


def _passed_ms(local: LocalReplica) -> int:
    """Returns the latest deadline that has certainly passed. A client may have taken it from a
    clock whose jump back the cluster ignores so far."""
    return local.store.confirmed_ms() - local.store.clock.ignored_jump().behind_ms


def _time_to_review_s(local: LocalReplica, deadline_ms: int) -> float:
    """Returns the time until the deadline, or less if confirmed time may jump ahead."""
    confirmed_ms = _passed_ms(local)
    is_lagging = local.store.stamp().wall_time_ms - confirmed_ms > _LAG_MS_MAX
    wait_s_max = _LAG_MS_MAX / 1000 if is_lagging else _WAIT_S_MAX
    return min((deadline_ms - confirmed_ms) / 1000, wait_s_max)


def _time_to_deadline_ms(local: LocalReplica) -> float:
    deadline_ms = local.store.machine.entries.expiry.earliest_ms
    if deadline_ms == NEVER:
        return inf
    return 0 if _is_due(local) else deadline_ms - local.store.confirmed_ms()


def _has_expired(local: LocalReplica) -> bool:
    return local.store.machine.entries.expiry.deadline_ms == EXPIRED


def _is_due(local: LocalReplica) -> bool:
    store = local.store
    deadline_ms = store.machine.entries.expiry.earliest_ms
    if deadline_ms == NEVER or not store.leader_term:
        return False
    return deadline_ms == EXPIRED or deadline_ms <= _passed_ms(local)
