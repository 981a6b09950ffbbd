"""Pushes an MQTT session's new records from its leader to its connection, and expires the session.

The session's state names the node of its connection, so a leader needs no registration. An append
keeps an instance awake until that node has confirmed the push, and a new leader loads what is
awake. No record can therefore go unnoticed, although an idle session is parked.

A node that cannot take a push *fetches* the records later, and pushes pause until then. A push also
serves as the check that the connection exists. Every event leads to `_review`, which decides the
next action from the session's phase: CONNECTED, OFFLINE or ENDED.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from cluster.api import Cluster, ProposalLost, ProposalOutcomeUnknown, RaftRefused, peer_method
from cluster.interfaces import StorageError
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import RETRY_S, SLOW_RETRY_S
from node.base.records.sparse import offset_deltas_of
from node.base.rpc.errors import RequestRefused, of_reply
from node.log.read.local import Cursor, LocalSource
from node.messaging.mqtt.sessions.names import serves_mqtt
from node.partition.commands import ChangeMqttSession, CommandRefused
from node.partition.mqtt_session import CONNECTED, ENDED, OFFLINE
from node.partition.offset_bits import BLOCK_OFFSETS, first_bit, range_bits
from node.partition.queues.queue import Queue
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.policies.queues import settings_with_policies
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.v1 import mqtt_sessions_pb2 as pb
from node.v1.wire_pb2 import Delivery, OpaqueRecordBatch

PUSH = peer_method("mqtt.session.push", pb.MqttPush, pb.MqttPushResults)
# The interval at which the leader checks that a connection exists, in case its end went unreported.
CHECK_S = 6 * 3600.0
_FIRST_CHECK_S = 0.25  # after a load, unless a push has answered that by then
_UNREACHED_MS = 10_000  # A session is parked this long while its node does not answer.
_PUSH_TIMEOUT_S = 3.0
_PUSH_SESSIONS_MAX = 128
_PUSH_BYTES_MAX = 1 << 20
_TIMER_S_MAX = 60.0

RECORDS_MAX = 1_000  # of one read, which also ends after about TURN_BYTES


async def propose_change(local: LocalReplica, change: pb.MqttSessionChange) -> None:
    await propose(local, ChangeMqttSession(local.store.stamp(), change.SerializeToString()))


async def defer_change(local: LocalReplica, change: pb.MqttSessionChange) -> None:
    """Works like `propose_change`, but shares the flush of a later entry. Cancelling the caller
    does not cancel the change."""
    data = change.SerializeToString()
    result: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def propose_now() -> None:
        try:
            entry = codec.encode(ChangeMqttSession(local.store.stamp(), data))
            proposal = local.group.propose(entry, expected_term=local.group.term)
        except (RaftRefused, RequestRefused) as refusal:
            result.set_result(refusal)
        else:
            proposal.add_done_callback(
                lambda end: result.set_result(end.exception() or end.result())
            )

    local.raft.defer(propose_now, result)
    outcome = await asyncio.shield(result)
    if isinstance(outcome, CommandRefused):
        raise of_reply(outcome)
    if isinstance(outcome, Exception):
        raise outcome


def time_to_check_ms(expiry_ms: float) -> float:
    """Returns for how long a connected session with this expiry may stay parked."""
    return inf if expiry_ms == inf else CHECK_S * 1000


@dataclass(slots=True, eq=False)
class _LedSession:
    """Holds what the leader knows of a session while it is loaded. All of it may be lost."""

    local: LocalReplica
    term: int
    check_at: float  # the loop time of the next check that the connection exists
    listener: Callable[[], None] = lambda: None
    timer: asyncio.TimerHandle | None = None
    timer_at: float = 0.0
    epoch: int = 0  # identifies the connection, which the fields below describe
    sent_end: int = 0  # The node has the records below this offset, or will fetch them.
    is_paused: bool = False  # The node is going to fetch.
    fetches: int = 0  # a count, to detect a fetch during a push
    is_queued: bool = False  # for a push


class SessionLeader:
    """Follows the sessions that are led and loaded here. `delete` deletes the queue of one, by
    its topic's number and its subscription id, and raises RequestRefused."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        delete: Callable[[int, str], Awaitable[None]],
        tasks: TaskGroup,
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._delete = delete
        self._loop = asyncio.get_running_loop()
        self._led: dict[int, _LedSession] = {}  # by group
        self._pushes = Coalescer[int, _LedSession](tasks, "push to sessions", self._push)  # by node
        self._endings = KeyedTasks(tasks, "end session")
        router.watch_led(self._led_changed)
        router.watch_edits(self._review_all)
        router.watch_read_only(self._review_all)
        router.watch_catalog(self._review_changed)
        router.instances.rests.append(self._time_to_work_ms)

    def offline_ms_max(self, subscription_id: str) -> int:
        """Returns the idle expiry that a policy gives to a session's queue, or 0."""
        catalog = self._router.catalog
        row = catalog.subscription_by_id(subscription_id)
        rules = None if row is None else settings_with_policies(catalog, row).rules
        return 0 if rules is None else rules.idle_expiry_ms or 0

    def expires_in_ms(self, local: LocalReplica) -> float:
        """Returns the time that is left to a session, if it is offline. Raises NotLeader."""
        table = local.store.machine.mqtt
        if table.state.phase != OFFLINE:
            return 0 if table.state.phase == ENDED else inf
        offline_ms = local.store.stamp().log_time_ms - table.state.offline_since_ms
        return max(0, self._expiry_ms(local) - offline_ms)

    def _expiry_ms(self, local: LocalReplica) -> float:
        table = local.store.machine.mqtt
        return table.offline_ms_max(self.offline_ms_max(table.state.subscription_id))

    def follow(self, local: LocalReplica) -> None:
        """Begins the duties for a partition that has just become a session."""
        self._find(local.group_id)

    def fetched(self, local: LocalReplica, end: int, *, has_more: bool) -> None:
        """Notes that the connection is told of the records below `end`."""
        if (led := self._find(local.group_id)) is not None:
            self._follow_epoch(led)
            led.sent_end = end
            led.is_paused = has_more
            led.fetches += 1
            led.check_at = self._loop.time() + CHECK_S
            self._review(led)

    def stop(self) -> None:
        for led in list(self._led.values()):
            self._forget(led)

    # --- the sessions that are led here ----------------------------------------------------------

    def _find(self, group_id: int) -> _LedSession | None:
        """Returns the session if it is led and loaded here, and starts or stops tracking it."""
        local = self._router.led_here(group_id, loads=False)
        led = self._led.get(group_id)
        if led is not None and (led.local is not local or led.term != local.store.leader_term):
            self._forget(led)
            led = None
        if led is None and local is not None and local.store.machine.mqtt.is_used:
            led = _LedSession(local, local.store.leader_term, self._loop.time() + _FIRST_CHECK_S)
            led.listener = partial(self._review, led)
            local.store.apply_listeners.append(led.listener)
            self._led[group_id] = led
            self._review(led)
        return led

    def _forget(self, led: _LedSession) -> None:
        del self._led[led.local.group_id]
        led.local.store.apply_listeners.remove(led.listener)
        if led.timer is not None:
            led.timer.cancel()
        # Reference cycles would keep the partition in memory.
        led.listener = lambda: None
        led.timer = None

    def _led_changed(self, group_id: int) -> None:
        self._find(group_id)

    def _review_all(self) -> None:
        """Reviews every session, since a restore, a promotion or a policy may have changed it."""
        for local in self._router.led():
            if local.store.machine.mqtt.is_used and (led := self._find(local.group_id)):
                self._review(led)

    def _review_changed(self) -> None:
        for group_id in self._router.catalog.changed_shared:
            if (led := self._find(group_id)) is not None:
                self._review(led)

    def _is_active(self, led: _LedSession) -> bool:
        local = led.local
        if self._led.get(local.group_id) is not led or local.store.leader_term != led.term:
            return False
        catalog = self._router.catalog
        return serves_mqtt(catalog, local.topic) and not catalog.is_passive(local.topic)

    def _follow_epoch(self, led: _LedSession) -> None:
        """Resets the state of pushes if the session has a new connection."""
        epoch = led.local.store.machine.mqtt.state.epoch
        if led.epoch != epoch:
            led.epoch = epoch
            led.sent_end = 0
            led.is_paused = False
            led.is_queued = False

    def _review(self, led: _LedSession) -> None:
        """Queues a push or sets the timer. It runs while entries are applied, so it cannot read."""
        if not self._is_active(led):
            return
        state = led.local.store.machine.mqtt.state
        self._follow_epoch(led)
        if state.phase == ENDED:  # The node that has ended it usually deletes it at once.
            self._set_timer(led, SLOW_RETRY_S)
        elif state.phase == OFFLINE:
            self._set_timer(led, self.expires_in_ms(led.local) / 1000)
        elif not led.is_queued:
            if not self._needs_push(led):
                self._set_timer(led, led.check_at - self._loop.time())
                return
            with suppress(TaskGroupClosing):
                self._pushes[state.node_id].append(led)
                led.is_queued = True

    def _needs_push(self, led: _LedSession) -> bool:
        return self._has_unsent(led) or self._loop.time() >= led.check_at

    def _has_unsent(self, led: _LedSession) -> bool:
        machine = led.local.store.machine
        if led.is_paused or led.sent_end >= machine.stable_offset:
            return False
        return machine.done_below(machine.mqtt.state.subscription_id) < machine.stable_offset

    def _set_timer(self, led: _LedSession, delay_s: float) -> None:
        """Schedules a review, unless an earlier one is scheduled."""
        if delay_s == inf:
            return
        at = self._loop.time() + min(max(delay_s, 0.001), _TIMER_S_MAX)
        if led.timer is not None:
            if led.timer_at <= at:
                return
            led.timer.cancel()
        led.timer = self._loop.call_at(at, self._timer_fired, led)
        led.timer_at = at

    def _timer_fired(self, led: _LedSession) -> None:
        led.timer = None
        if self._is_active(led) and self.expires_in_ms(led.local) == 0:
            self._endings.start(led.local.group_id, self._end, led)
            self._set_timer(led, SLOW_RETRY_S)
        else:
            self._review(led)

    def _time_to_work_ms(self, local: LocalReplica) -> float:
        """Returns how long the session's instance may stay parked."""
        if (led := self._find(local.group_id)) is None or not self._is_active(led):
            return inf
        self._review(led)
        state = local.store.machine.mqtt.state
        if state.phase != CONNECTED:
            return self.expires_in_ms(local)
        if led.is_queued or led.check_at <= self._loop.time() + _FIRST_CHECK_S:
            return 0 if self._router.reaches(state.node_id) else _UNREACHED_MS
        return time_to_check_ms(self._expiry_ms(local))

    # --- ending ----------------------------------------------------------------------------------

    async def _end(self, led: _LedSession) -> None:
        """Deletes a session that has ended or expired. An expiry is logged first, so that it cannot
        overtake a client that returns."""
        local = led.local
        if local.store.machine.mqtt.state.phase == OFFLINE:
            if (expiry_ms := self._expiry_ms(local)) == inf:
                return
            await self._try_propose(local, pb.MqttSessionChange(expire_after_ms=int(expiry_ms)))
        state = local.store.machine.mqtt.state
        if state.phase == ENDED:
            with suppress(RequestRefused):
                await self._delete(local.topic, state.subscription_id)

    async def _abandon(self, led: _LedSession, epoch: int) -> None:
        if led.local.store.machine.mqtt.serves(epoch):
            await self._try_propose(led.local, pb.MqttSessionChange(epoch=epoch, abandon=True))

    async def _try_propose(self, local: LocalReplica, change: pb.MqttSessionChange) -> None:
        """Ignores failures, because a later review repeats a lost change."""
        with suppress(RaftRefused, ProposalLost, ProposalOutcomeUnknown, RequestRefused):
            await propose_change(local, change)

    # --- pushing ---------------------------------------------------------------------------------

    async def _push(self, node_id: int, waiting: deque[_LedSession]) -> None:
        """Sends one push to a node, for as many of its waiting sessions as fit."""
        is_member = self._router.catalog.member(node_id) is not None
        if is_member and not self._router.reaches(node_id):
            await asyncio.sleep(SLOW_RETRY_S / 2)
            for _ in range(len(waiting)):
                led = waiting.popleft()
                if self._recheck_queued(led, node_id):
                    waiting.append(led)
            return
        request, sent = self._next_push(node_id, waiting)
        if not sent:
            return
        if is_member:
            answer = await self._cluster.calls.try_ask(node_id, PUSH, request, _PUSH_TIMEOUT_S)
        else:  # A removed node has no connections.
            answer = pb.MqttPushResults(results=[pb.MQTT_PUSH_RESULT_UNSPECIFIED] * len(sent))
        if answer is None:
            waiting.extend(led for led, _ in sent)
            await asyncio.sleep(RETRY_S)
            return
        for (led, fetches), records, result in zip(
            sent, request.sessions, answer.results, strict=True
        ):
            if led.epoch == records.epoch and self._is_active(led):
                self._apply_push_result(led, records, result, has_fetched=led.fetches != fetches)
        await asyncio.sleep(0)  # This node answers itself without a pause.

    def _recheck_queued(self, led: _LedSession, node_id: int) -> bool:
        """Returns whether a queued session still needs a push to this node. Otherwise it is no
        longer queued there."""
        state = led.local.store.machine.mqtt.state
        if not self._is_active(led) or state.phase != CONNECTED:
            led.is_queued = False
        elif state.node_id == node_id:
            if self._needs_push(led):
                return True
            led.is_queued = False
            self._review(led)
        return False

    def _next_push(
        self, node_id: int, waiting: deque[_LedSession]
    ) -> tuple[pb.MqttPush, list[tuple[_LedSession, int]]]:
        """Returns a request, and its sessions with their current counts of fetches."""
        request = pb.MqttPush()
        sent = list[tuple[_LedSession, int]]()
        size = 0
        while waiting and len(sent) < _PUSH_SESSIONS_MAX and size < _PUSH_BYTES_MAX:
            led = waiting.popleft()
            if self._recheck_queued(led, node_id):
                records = self._unsent_records(led)
                request.sessions.append(records)
                sent.append((led, led.fetches))
                size += records.ByteSize()
        return request, sent

    def _unsent_records(self, led: _LedSession) -> pb.MqttRecords:
        """Returns the records to push, or none but `has_more` if the node has to fetch them."""
        local = led.local
        first = led.sent_end
        if not led.is_paused:
            with suppress(StorageError):  # A fetch repairs the damage, or waits for the store.
                return read_records(local, first, RECORDS_MAX)
        return pb.MqttRecords(group_id=local.group_id, epoch=led.epoch, has_more=True)

    def _apply_push_result(
        self, led: _LedSession, records: pb.MqttRecords, result: int, *, has_fetched: bool
    ) -> None:
        """Applies the answer to a push: the node has accepted the records, will fetch them, or does
        not know the connection."""
        led.is_queued = False
        led.check_at = self._loop.time() + CHECK_S
        if result == pb.MQTT_PUSH_RESULT_ACCEPTED:
            led.sent_end = max(led.sent_end, records.end)
        elif result == pb.MQTT_PUSH_RESULT_BEHIND:
            # The promised fetch may have overtaken the answer.
            led.is_paused = led.is_paused or not has_fetched
        else:
            led.is_paused = True
            led.check_at = self._loop.time() + _FIRST_CHECK_S
            self._endings.start(led.local.group_id, self._abandon, led, records.epoch)
        self._review(led)


def read_records(local: LocalReplica, first: int, records_max: int) -> pb.MqttRecords:
    """Reads a session's unsettled records from an offset on. Raises StorageError."""
    machine = local.store.machine
    state = machine.mqtt.state
    end = machine.stable_offset
    result = pb.MqttRecords(group_id=local.group_id, epoch=state.epoch, first=first, end=end)
    queue = machine.queues.get(state.subscription_id)
    if queue is None:
        return result
    begin = _first_unsettled(queue, first)
    if begin >= end:
        return result
    cursor = Cursor(local.partition, local.group_id, begin, until=begin + records_max)
    cursor.addressee = queue.subscription_id
    for response in LocalSource(cursor, local, "").take():
        if response.HasField("delivery"):
            _add_unsettled(result, queue, response.delivery)
    result.end = min(cursor.next_offset, end)
    result.has_more = result.end < end
    return result


def _first_unsettled(queue: Queue, offset: int) -> int:
    """Returns the first unsettled offset from `offset` on. It skips whole blocks of the bitmap,
    because the length limit may have dropped a long run after a record that is in flight."""
    offset = max(offset, queue.settled.floor)
    while offset < queue.cursor:
        number, shift = divmod(offset, BLOCK_OFFSETS)
        if unsettled := range_bits(shift, BLOCK_OFFSETS - shift) & ~queue.settled.block(number):
            return number * BLOCK_OFFSETS + first_bit(unsettled)
        offset = (number + 1) * BLOCK_OFFSETS
    return offset


def _add_unsettled(result: pb.MqttRecords, queue: Queue, delivery: Delivery) -> None:
    """Adds the records of a batch that are neither settled nor cancelled."""
    batch = OpaqueRecordBatch.FromString(delivery.batch)
    base = delivery.base_offset
    records = batch.records.records
    if base >= queue.cursor and not (queue.cancelled.records or batch.offset_deltas):
        result.offsets.extend(range(base, base + len(records)))
        result.records.extend(records)
        return
    unsettled = queue.settled.unsettled(base, range_bits(0, delivery.next_offset - base))
    for delta, record in zip(offset_deltas_of(delivery.batch), records, strict=True):
        is_unsettled = (unsettled >> delta) & 1
        if is_unsettled and base + delta not in queue.cancelled:
            result.offsets.append(base + delta)
            result.records.append(record)
