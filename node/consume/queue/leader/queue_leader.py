"""One queue subscription of a partition that is led here: its consumers, and what they say.

All of it is policy: what is decided becomes part of the next Deliver command, and the partition's
machine records what holds of it. What holds is read from the machine again, by the ids of its rows;
so a leader that has just begun goes on like the one before it, and a grant that came to nothing is
simply not there.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, islice
from typing import Any

from cluster import features
from cluster.api import RandomSource
from cluster.interfaces import CorruptEntry, CorruptRow, StorageError
from node.consume.queue.leader.ack_batching import AckBatcher
from node.consume.queue.leader.consumer_table import ConsumerTable
from node.consume.queue.leader.isolation import SuspectIsolation
from node.consume.queue.leader.late_settlements import LateSettlements
from node.consume.queue.leader.lifetime import QueueLifetime
from node.consume.queue.leader.reclaims import LeaseReclaims, Reclaim
from node.consume.queue.leader.retry_times import with_due_times
from node.consume.queue.leader.session_timeouts import SessionTimeouts
from node.consume.queue.leader.settle_calls import SettleCall, SettleCalls, SettlementBatch
from node.consume.queue.leader.supply import SupplyReporter
from node.consume.queue.scheduling.attached import AttachedConsumer
from node.consume.queue.scheduling.backlog import BacklogIndex
from node.consume.queue.scheduling.batch_reader import BatchReader
from node.consume.queue.scheduling.deadlines import Deadlines
from node.consume.queue.scheduling.scheduler import LeaseScheduler, TurnPlan
from node.growth.order import QueueHold
from node.metadata.topics.subscription_settings import QueueSettings
from node.partition.commands import Append, Stamp
from node.partition.presence import SessionPresence
from node.partition.queue import Queue
from node.partition.queue_rows import Lease
from node.partition.queue_turn import QueueTurn, SessionOpening
from node.produce.overflow import Overflow
from node.rpc.errors import RequestRefused, refused_of
from node.v1 import consume_pb2 as pb

EXPIRED = "expired"  # the reason that such a dead letter tells
MAXLEN = "maxlen"  # and one that exceeded the queue's length
_ONE_CONSUMER = SessionPresence(1, is_exclusive=False)
_SETTLING_TURNS_MAX = 8
_RETRY_ROWS_MAX = 10_000  # see QueueTurn
_LEASES_MEASURED = 100  # of a consumer that comes back


class QueueLeader:
    """As long as this node leads the partition in one term. `wake` asks for the next turn,
    `wake_later` for one that can wait a little; `gave_up` is told when there are new dead letters,
    `damaged` what has to be repaired before records can be given."""

    def __init__(
        self,
        queue: Queue,
        reader: BatchReader,
        *,
        topic_id: str,
        settings: Callable[[], QueueSettings],
        random: RandomSource,
        wake: Callable[[], None],
        wake_later: Callable[[], None],
        gave_up: Callable[[], None],
        damaged: Callable[[StorageError], None],
        hold: QueueHold | None,
    ) -> None:
        self._hold = hold  # only in a partition that was added to its topic
        self.queue = queue
        self.settings = settings
        self._turn_settings = settings()  # as of the last turn
        self.topic_id = topic_id
        self.reader = reader
        self._store = reader.store
        self._random = random
        self.wake = wake
        self._wake_later = wake_later
        self._gave_up = gave_up
        self._damaged = damaged
        self._damage: StorageError | None = None  # what the last turn came upon
        self._consumers = ConsumerTable(queue)
        self.census = self._consumers.census
        self.lifetime = QueueLifetime(self.census, self._store, self._has_dead_letters)
        self._purged_below = 0  # the ids of the leases that a purge has spared
        self._is_removing = False  # the last plan expires or evicts records
        self._isolation = SuspectIsolation(queue, self._consumers)
        self._scheduler = LeaseScheduler(queue, reader, settings(), self._isolation)
        self.supply = SupplyReporter(self._consumers)
        self.acks = AckBatcher(wake)
        self._scheduled_at: tuple[int, int] | None = None  # see `awaits_credit`
        self._renewing: dict[SettleCall, AttachedConsumer] = {}
        self._affected: list[str] = []  # sessions that may lose records in the turn under way
        self._withdrawals = queue.withdrawals
        self._calls = SettleCalls()
        self._late = LateSettlements(queue)
        self._reclaims = LeaseReclaims(queue, reader, self._late)
        self._closing: dict[int, bool] = {}  # session numbers; whether the consumer was lost
        self._closed_calls: list[tuple[int, asyncio.Future[bool]]] = []
        self._dead_lettered_below = 0
        self._recorded: list[asyncio.Future[None]] = []  # who waits for that
        self._timeouts = SessionTimeouts(queue)
        self.pull_count = 0  # those included that found nothing, which leave no session
        self.waiting_pulls = 0  # only of a queue with `idle_expiry_ms`; others wait on their nodes
        self._lease_ends = Deadlines(queue.leases, lambda lease: lease.expires_at_ms)  # log time
        self._rescheduled: tuple[int, ...] = ()  # leases whose deadline the turn under way changes
        self.is_expiring = False  # the turn under way ends overdue leases
        self._ended: Exception | None = None
        self._looked_below = queue.next_id  # ids of rows
        for row_id in sorted((*queue.leases, *queue.dead_letters)):
            self._look_at(row_id)

    @property
    def has_ended(self) -> bool:
        """Another node leads, or the subscription was deleted."""
        return self._ended is not None

    @property
    def consumers(self) -> Iterable[AttachedConsumer]:
        """The consumers that are attached here, for traces to read."""
        return self._consumers

    @property
    def backlog(self) -> BacklogIndex:
        """The state of the scheduling policies, for traces to read."""
        return self._scheduler.backlog

    @property
    def ready_records(self) -> int:
        """The records that count toward the queue's length. It is exact after `catch_up`."""
        return self._scheduler.ready_records

    @property
    def is_idle(self) -> bool:
        """Nobody consumes or waits for an answer: nothing is urgent."""
        rules = self.settings().rules
        return not (
            self._consumers
            or (rules is not None and rules.is_watched)
            or self.supply.watchers
            or self.queue.sessions
            or self._calls.waiting
            or self._calls.under_way
            or self._closed_calls
            or self._recorded
        )

    # --- consumers -------------------------------------------------------------------------------

    def attach(self, consumer: AttachedConsumer, *, is_shared: bool = False) -> None:
        """It takes the place of whoever held the session here. But a node that was cut off may not
        know yet that its consumer went on through another one.

        A session that `is_shared` must call `report_presence` next.
        """
        self.look()
        if (refusal := self._refusal(consumer, is_shared=is_shared)) is not None:
            consumer.detach(refusal)
            return
        former = self._consumers.get(consumer.session.session_id)
        if former is not None:
            opened_at_ms = consumer.session.opened_at_ms
            is_older = consumer.comes_back and opened_at_ms < former.session.opened_at_ms
            replaced = consumer if is_older else former
            replaced.detach(
                RequestRefused("SESSION_REPLACED", "the session was opened again elsewhere")
            )
            if is_older:
                return
            self._consumers.remove(former)
        self._consumers.add(consumer)
        self._find_session(consumer)
        self.wake()

    def _refusal(self, consumer: AttachedConsumer, *, is_shared: bool) -> RequestRefused | None:
        if self.is_abandoned():
            return abandoned()
        self.lifetime.renew()
        if is_shared:
            if not self.settings().count_every_delivery:
                self._isolation.waive()  # A window of one record would stall all its consumers.
        elif consumer.session.session_timeout_ms:
            if not self.census.admits(consumer.session.session_id, _ONE_CONSUMER):
                return RequestRefused("OPERATION_CONFLICT", "the queue has an exclusive consumer")
            if self.settings().rules is not None:
                self.census.note_consumer()
        return None

    def report_presence(self, consumer: AttachedConsumer, presence: SessionPresence) -> bool:
        """Sets the consumers of a shared session. Returns False if exclusive use forbids them."""
        if presence.consumers and self.is_abandoned():
            self.detach(consumer)
            consumer.detach(abandoned())
        if consumer.detached is not None:
            return True  # Its node learns the reason from that.
        self.lifetime.renew()
        self.wake()
        if is_admitted := self.census.report(consumer.session.session_id, presence):
            consumer.weight = max(1, presence.consumers)
            self._consumers.selector.update(consumer)
        return is_admitted

    @property
    def is_reserved(self) -> bool:
        """Whether one session receives all records, so that a new pull would get none."""
        self._consumers.choose_active(single_active=self.settings().single_active_consumer)
        return bool(self._consumers.active_session_id)

    def confirm_presence(self, session_id: str, confirm: Callable[[], None]) -> None:
        """Confirms exclusive use only once a new leader would know of it, and all else at once."""
        is_recorded = self._store.machine.machine_version >= features.DECLARED_QUEUES
        if is_recorded and session_id == self.census.exclusive_session_id:
            self.census.when_recorded(session_id, confirm)
        else:
            confirm()

    def is_abandoned(self, elapsed_ms: int = 0) -> bool:
        """Returns whether the queue is to be deleted, after this much more time has passed."""
        rules = self.settings().rules
        # The leader cannot see consumers of other partitions.
        if rules is not None and self._is_only_partition:
            is_in_use = bool(self.waiting_pulls or self.queue.leases)
            self.lifetime.review(rules, elapsed_ms, self.pull_count, is_in_use=is_in_use)
        return self.lifetime.is_abandoned

    def _has_dead_letters(self, below: int) -> bool:
        """Returns whether records below the offset may be on their way to another queue."""
        if self.queue.settled.floor >= below:
            return False
        is_removing = self._is_removing or self.backlog.expiry.has_expired_rows
        return bool(self.queue.dead_letters) or (is_removing and self.settings().gives_up_expired)

    def detach(self, consumer: AttachedConsumer) -> None:
        """Its session goes on, and keeps what it holds."""
        self._consumers.remove(consumer)
        if consumer.has_spare_credit:
            self.wake()  # consumers of a lower priority may have waited for it

    def heard(self, session_id: str) -> None:
        """The consumer gave a sign of life."""
        number = self.queue.session_numbers.get(session_id)
        if number is not None:
            self._timeouts.record_heartbeat(number)

    def pass_time(self, elapsed_ms: int) -> None:
        """So long the loop ran: only then is a consumer's silence its own. A new leader gives every
        session its full timeout."""
        for number in self._timeouts.advance(elapsed_ms):
            if number not in self._closing:
                self._closing[number] = self.queue.sessions[number].timeout_ms > 0
                self.wake()
        self.update_hold()
        self._wake_standbys()
        if self._isolation.is_active or self.settings() != self._turn_settings:
            self.wake()
        selector = self._consumers.selector
        is_holding_back = selector.priority_min > 0 and self.has_records
        if self.supply.is_stalled(elapsed_ms, is_holding_back=is_holding_back):
            selector.lower_priority_min()
            self.wake()

    def _wake_standbys(self) -> None:
        """Asks for a turn if the active session is gone, as a pull's is after its last lease."""
        active = self._consumers.active_session_id
        if active and active not in self.queue.session_numbers:
            self.wake()

    def close_session(self, session_id: str) -> asyncio.Future[bool]:
        """Give back what it holds, which is no failed attempt. Whether there was such a session,
        when that is durable."""
        answer: asyncio.Future[bool] = self._new_answer()
        if self.has_ended:
            return answer
        number = self.queue.session_numbers.get(session_id)
        if number is None:
            answer.set_result(False)
        else:
            self._closing[number] = False
            self._closed_calls.append((number, answer))
            self.wake()
        return answer

    def sessions_of(self, caller: str) -> list[int]:
        """Returns the numbers of the sessions that a caller's pulls have opened."""
        return self._consumers.sessions_of(caller)

    def serves(self, session_id: str) -> bool:
        """It has a stream here, perhaps before it has a session."""
        return self._consumers.get(session_id) is not None

    def kick(self, session_id: str, message: str) -> asyncio.Future[bool]:
        """The same by an operator, which its consumer is told."""
        self.dismiss(session_id, message)
        return self.close_session(session_id)

    def dismiss(self, session_id: str, message: str) -> None:
        """Detaches the session's consumer, if any, with SESSION_EXPIRED."""
        if (consumer := self._consumers.get(session_id)) is not None:
            self.detach(consumer)
            consumer.detach(RequestRefused("SESSION_EXPIRED", message))

    def changed(self) -> None:
        """The queue was changed by a command of its own: sessions may have ended, and consumers
        hold less."""
        self._scheduler.reoffer_oversized()
        self._timeouts.advance(0)
        self.census.keep_exclusive_use()
        for consumer in self._consumers:
            if consumer.number:
                self._check_session(consumer)
        self.wake()

    def purged(self, spared_below: int) -> None:
        """Notes a purge that spared the leases below this id, unless they reach no client."""
        self._purged_below = spared_below
        self.changed()

    def served(self, session: int) -> tuple[int, int]:
        """The node that its stream goes through, 0 = none just now, and for how many ms it has been
        silent."""
        consumer = self._consumers.get(self.queue.sessions[session].session_id)
        node_id = consumer.session.node_id if consumer is not None else 0
        return node_id, self._timeouts.silent_ms(session)

    def _find_session(self, consumer: AttachedConsumer) -> None:
        number = self.queue.session_numbers.get(consumer.session.session_id)
        if number is None:
            if consumer.last_lease_id:
                self._session_ended(consumer)
            return
        self._timeouts.record_heartbeat(number)
        for lease_id in self.queue.leases_of[number]:
            if lease_id > consumer.last_lease_id:
                consumer.give(lease_id)
        self._consumers.opening.pop(consumer, None)
        consumer.attached(number, self.queue.held_by[number], self._held_bytes(consumer, number))
        self._isolation.attach(consumer)
        self._scheduler.reoffer_oversized()

    def _held_bytes(self, consumer: AttachedConsumer, number: int) -> int:
        """What its session holds, more or less: by the first leases."""
        leases = islice(self.queue.leases_of[number], _LEASES_MEASURED)
        records = size = 0
        for lease in (self.queue.leases[lease_id] for lease_id in leases):
            records += lease.bits.bit_count()
            size += self._size(consumer, lease)
        return self.queue.held_by[number] * size // max(1, records)

    # --- settling --------------------------------------------------------------------------------

    def settle(
        self,
        request: pb.SettleRequest,
        consumer: AttachedConsumer | None = None,
        *,
        renews_credit: bool = False,
    ) -> asyncio.Future[bytes]:
        """Returns the outcomes once they are durable. With `renews_credit`, the same entry may
        lease `consumer` as many records as it acknowledges."""
        answer: asyncio.Future[bytes] = self._new_answer()
        call = SettleCall(request, answer)
        self._calls.waiting.append(call)
        if consumer is not None and renews_credit:
            self._renewing[call] = consumer
        is_credit_needed = consumer is not None and not (renews_credit and consumer.records_left)
        if self.is_caught_up and not is_credit_needed:
            self._wake_later()
        elif consumer is not None and renews_credit:
            self.acks.add(consumer.number)
        else:
            self.wake()
        return answer

    def _new_answer(self) -> asyncio.Future[Any]:
        answer = asyncio.get_running_loop().create_future()
        if self._ended is not None:
            answer.set_exception(self._ended)  # nobody else would answer any more
        return answer

    def dead_lettered(self, below: int) -> asyncio.Future[None]:
        """Those with lower numbers are stored in their topic, or nobody wants them. Returns when
        that is recorded, or this node leads no more."""
        recorded: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._dead_lettered_below = below
        self._recorded.append(recorded)
        self.wake()
        return recorded

    async def dead_letters_gone(self, below: int) -> None:
        """Returns when no dead letter with a lower number is left, or this node leads no more."""
        rows = self.queue.dead_letters
        while rows and next(iter(rows.values())).first_number < below and not self.has_ended:
            self._recorded.append(recorded := asyncio.get_running_loop().create_future())
            await recorded

    # --- turns -----------------------------------------------------------------------------------

    def look(self) -> None:
        """Take note of what is new in the machine."""
        applied_index = self._store.machine.applied_index
        self._consumers.sync_in_flight(applied_index)
        if self._withdrawals != self.queue.withdrawals:
            self._withdrawals = self.queue.withdrawals
            for consumer in self._consumers:
                consumer.sync(applied_index, self.queue.held_by.get(consumer.number, 0))
        for row_id in range(self._looked_below, self.queue.next_id):
            self._look_at(row_id)
        self._looked_below = self.queue.next_id

    def _look_at(self, row_id: int) -> None:
        queue = self.queue
        if (lease := queue.leases.get(row_id)) is not None:
            self._lease_ends.watch(row_id)
            consumer = self._consumers.get(queue.sessions[lease.session].session_id)
            if consumer is not None and consumer.number:
                consumer.give(row_id)
                consumer.sync(self._store.machine.applied_index, queue.held_by[lease.session])
        elif row_id in queue.dead_letters:
            self._reclaims.note_dead_letters(queue.dead_letters[row_id])
            self._gave_up()

    def _size(self, consumer: AttachedConsumer, lease: Lease) -> int:
        with contextlib.suppress(CorruptRow, CorruptEntry):  # repaired when the records are read
            stored = self._store.find(lease.base_offset)
            if stored is not None:
                batch_bytes = self._scheduler.sizes.about(stored, consumer.taken)
                return lease.bits.bit_count() * batch_bytes // stored.record_count
        return 0

    @property
    def is_caught_up(self) -> bool:
        """No record waits to be leased, unless for its time."""
        return self._scheduler.is_caught_up and not self._isolation.is_active

    @property
    def awaits_credit(self) -> bool:
        """Whether a turn would be wasted: no consumer has credit, and since the supply was reported
        records have only been leased and acknowledged."""
        return (
            self._scheduled_at == (self._store.machine.next_offset, self.queue.withdrawals)
            and self.supply.current.records > 0
            and not self._consumers.selector
        )

    @property
    def has_records(self) -> bool:
        """Some that may be leased now; others may be waiting for them."""
        return not self.update_hold() and self._scheduler.has_records

    def update_hold(self) -> bool:
        """Returns whether an ordered queue must first finish the topic's older partitions."""
        if self._hold is None:
            return False
        settings = self.settings()
        is_ordered = settings.ordered_by_key or settings.single_active_consumer
        self._scheduler.is_held = is_held = is_ordered and self._hold.is_held()
        return is_held

    async def refresh_hold(self) -> None:
        """Ends a hold that is no longer due, for a caller that does not wait for records."""
        if self._hold is not None and self.update_hold():
            await self._hold.refresh()

    def classify_all(self) -> None:
        """Lets the next turns classify new records even while consumers have enough to do."""
        self._scheduler.is_classifying_all = True

    async def refresh(self) -> None:
        """Returns when new records are classified, and due times and deadlines are processed."""
        self.classify_all()
        while not self.has_ended:
            self.wake()
            await self.supply.next_update()
            if not (self.supply.current.is_partial or self.is_expiring):
                return

    async def catch_up(self) -> None:
        """Returns when expired and excess records are removed, or after a few turns under load."""
        for _ in range(_SETTLING_TURNS_MAX):
            if self.has_ended:
                return
            self.wake()
            await self.supply.next_update()
            if not (self.supply.current.is_partial or self._is_removing):
                return

    def admit(self, append: Append, *, index: int) -> Overflow | bool:
        """Decides on an Append that is to be proposed at `index`. False means not yet."""
        settings = self.settings()
        if settings.rules is None or not settings.rules.rejects_overflow:
            return True
        self.look()
        single_active = settings.single_active_consumer
        consumers = self._consumers.begin_entry(index, single_active=single_active)
        try:
            verdict = self._scheduler.admit(consumers, append, settings, index=index)
        except (CorruptRow, CorruptEntry) as error:
            self._damaged(error)
            return False
        if verdict is False:
            self.wake()
        return verdict

    def grant_appended(self, append: Append, *, index: int) -> list[int]:
        """Leases that are to ride on an Append of this queue's partition, see its `grants`."""
        if not self._consumers:
            return []
        self.update_hold()
        settings = self.settings()
        consumers = self._consumers.begin_entry(
            index, single_active=settings.single_active_consumer
        )
        return self._scheduler.grant_appended(consumers, append, settings, index=index)

    def next_turn(self, now: Stamp, *, index: int) -> QueueTurn | None:
        """What is to be recorded now, by the entry at `index`; None if nothing is. There is no
        other until `turn_ended` or `turn_failed`."""
        settings = self._turn_settings = self.settings()
        self._calls.begin_turn()
        self.acks.reset()
        if self._calls.waiting:
            self.wake()
        due = partial(
            with_due_times, queue=self.queue, now=now, settings=settings, random=self._random
        )
        said = self._calls.said(due)
        self._reclaims.redirect(said)
        late_acks = self._late.redirect(said) if settings.accept_late_acks else {}
        reclaims = self._find_reclaims(said) if said.reclaims else []
        plan = self._schedule(now, settings, index, said.settled, late_acks, reclaims)
        expired = self._lease_ends.over(now.log_time_ms)
        self._rescheduled, self.is_expiring = (*expired, *said.extended[::2]), bool(expired)
        self._note_affected(chain(expired, said.leases()))
        requeues = bool(said.requeues or expired or self._closing)
        self._scheduled_at = None
        if not requeues:
            self._scheduled_at = self._store.machine.next_offset, self.queue.withdrawals
        turn = self._turn(settings, said, plan, expired)
        turn.settles_waiting = bool(late_acks)
        if reclaims:
            turn.reclaimed = self._reclaims.column(reclaims, self.backlog.key_order)
        if requeues:
            self._add_retry_rules(turn, settings, said)
        if self._store.machine.machine_version >= features.DECLARED_QUEUES:
            self._add_declared_rules(turn, settings, plan)
        if turn != QueueTurn(self.queue.number, settings.failed_attempts_max):
            return turn
        self._calls.turn_ended(b"")
        return None

    def _find_reclaims(self, said: SettlementBatch) -> list[Reclaim]:
        if self._store.machine.machine_version < features.RECLAIM or self.is_reserved:
            return []
        return self._reclaims.find(said)

    def _turn(
        self,
        settings: QueueSettings,
        said: SettlementBatch,
        plan: TurnPlan,
        expired: tuple[int, ...],
    ) -> QueueTurn:
        return QueueTurn(
            self.queue.number,
            failed_attempts_max=settings.failed_attempts_max,
            opened=self._openings(),
            settled=tuple(said.settled),
            returned=tuple(said.returned),
            given_up=tuple(said.given_up),
            extended=tuple(said.extended),
            extended_ranges=tuple(said.extended_ranges),
            closed=tuple(n for number, lost in self._closing.items() for n in (number, int(lost))),
            is_only_partition=bool(self._closing) and self._is_only_partition,
            expired=expired,
            disconnected=self._disconnected(expired) if expired else (),
            dropped=plan.dropped,
            dropped_reason=EXPIRED if plan.dropped and settings.gives_up_expired else "",
            sorted=tuple(plan.sorted),
            dead_lettered_below=self._dead_lettered_below,
            granted=plan.granted,
            selected=plan.selected,
            ahead=plan.ahead,
            lease_total_ms_max=settings.lease_total_ms_max if said.extended else 0,
            undelivered=tuple(said.undelivered),
        )

    @property
    def _is_only_partition(self) -> bool:
        return self._store.is_only_partition and not self._store.machine.fence.epoch

    def _add_retry_rules(
        self, turn: QueueTurn, settings: QueueSettings, said: SettlementBatch
    ) -> None:
        """Completes a turn in which records may return to the queue."""
        turn.counts_every_delivery = settings.count_every_delivery
        if self._store.machine.machine_version >= features.FAILED_ATTEMPTS:
            turn.keeps_attempts, turn.reasons = True, tuple(said.reasons)
            # With key order or late acknowledgements, the leader has to know each record's row.
            if not (settings.ordered_by_key or settings.accept_late_acks):
                turn.retry_rows_max = _RETRY_ROWS_MAX
                self._late.reset()

    def _add_declared_rules(self, turn: QueueTurn, settings: QueueSettings, plan: TurnPlan) -> None:
        turn.presence = self.census.unrecorded()
        turn.had_consumer = self.census.had_consumer and not self.queue.had_consumer
        turn.purged_below = self._purged_below if turn.undelivered else 0
        if plan.evicted:
            turn.evicted = plan.evicted
            turn.evicted_reason = MAXLEN if settings.gives_up_expired else ""

    def turn_ended(self, outcomes: bytes) -> None:
        """It is applied here."""
        self.is_expiring = False
        self._calls.turn_ended(outcomes)
        for lease_id in dict.fromkeys(self._rescheduled):
            if lease_id in self.queue.leases:
                self._lease_ends.watch(lease_id)
        queue = self.queue
        dead = next(iter(queue.dead_letters.values()), None)
        if dead is None or dead.first_number >= self._dead_lettered_below:
            self._dead_lettered_below = 0
            self._tell_recorded()
        for number in [number for number in self._closing if number not in queue.sessions]:
            del self._closing[number]
            self._timeouts.forget(number)
            self.wake()  # another consumer may be the active one now
        for number, answer in self._closed_calls:
            if number not in queue.sessions and not answer.done():
                answer.set_result(True)
        self._closed_calls = [call for call in self._closed_calls if not call[1].done()]
        self._wake_standbys()
        self.census.notify_recorded()
        self._scheduler.turn_ended()
        self.look()
        affected = filter(None, map(self._consumers.get, self._affected))
        for consumer in dict.fromkeys((*affected, *self._consumers.opening)):
            self._check_session(consumer)

    def turn_failed(self, index: int) -> None:
        """Nothing was proposed as that entry: the same is due again."""
        self._consumers.selector.begin(index)
        self._calls.turn_failed()
        self._scheduler.turn_ended()

    def end(self, error: Exception, why: RequestRefused) -> None:
        """This node leads no more, or the subscription was deleted. `error`: what becomes of calls
        that were not answered."""
        if not self.has_ended:
            self._scheduler.close()
        self._ended = error
        self._calls.end(error)
        for _, answer in self._closed_calls:
            if not answer.done():
                answer.set_exception(error)
        self._closed_calls = []
        self._tell_recorded()
        self.supply.end(why)
        self.acks.reset()
        for consumer in self._consumers:
            self._consumers.remove(consumer)
            consumer.detach(why)

    def next_due_ms(self, now: Stamp) -> int | None:
        """How long until something is due without anybody doing anything."""
        times = []
        if (due_at_ms := self._scheduler.next_due_at_ms) is not None:
            times.append(due_at_ms - now.wall_time_ms)
        if (end_ms := self._lease_ends.next_ms) is not None:
            times.append(end_ms - now.log_time_ms)
        return min(times, default=None)

    def _tell_recorded(self) -> None:
        for recorded in self._recorded:
            if not recorded.done():
                recorded.set_result(None)
        self._recorded = []

    def _disconnected(self, lease_ids: Iterable[int]) -> tuple[int, ...]:
        """Returns the sessions that hold these leases and have lost their Consume stream."""
        numbers = dict.fromkeys(self.queue.leases[lease_id].session for lease_id in lease_ids)
        sessions = ((number, self.queue.sessions[number]) for number in numbers)
        return tuple(n for n, one in sessions if one.timeout_ms and not self.serves(one.session_id))

    def _note_affected(self, named: Iterable[int]) -> None:
        """Finds the consumers that the turn takes records from, while their leases still exist."""
        leases = self.queue.leases
        sessions = {leases[lease_id].session for lease_id in named if lease_id in leases}
        self._affected = [
            self.queue.sessions[number].session_id
            for number in (*sessions, *self._closing)
            if number in self.queue.sessions
        ]

    def _schedule(
        self,
        now: Stamp,
        settings: QueueSettings,
        index: int,
        settled: list[int],
        late_acks: dict[int, int],
        reclaims: list[Reclaim],
    ) -> TurnPlan:
        self.update_hold()
        consumers = self._consumers
        selector = consumers.begin_entry(index, single_active=settings.single_active_consumer)
        calls = [call for call in self._calls.under_way if call in self._renewing]
        consumers.renew_credit(index, [(self._renewing.pop(c), c.request.settled) for c in calls])
        plan = self._scheduler.schedule(
            selector,
            now.wall_time_ms,
            settings,
            index=index,
            settled=settled,
            late_acks=late_acks,
            is_reclaiming=any(one.row_id for one in reclaims),
        )
        plan.leased_rows.update((one.row_id, None) for one in reclaims if one.row_id)
        self._damage, self._is_removing = plan.damage, bool(plan.dropped or plan.evicted)
        if plan.damage is not None:
            self._damaged(plan.damage)
        if plan.has_more_work:
            self.wake()
        supply, suspects = self._scheduler.supply, self._scheduler.ready_suspects
        if suspects and not supply.records and not consumers.has_pooled:
            supply = supply._replace(records=suspects)  # wakes long polls
        self.supply.update(supply, suspects)
        has_supply = supply.records > 0 or supply.is_partial
        consumers.notify_backlog(
            has_supply, self._scheduler.has_oversized_for, has_suspects=suspects > 0
        )
        return plan

    def tell_damage(self) -> None:
        """No replica has it intact: consumers learn why nothing comes, and attach again."""
        if self._damage is not None:
            for consumer in self._consumers:
                consumer.detach(refused_of(self._damage))

    def _openings(self) -> tuple[SessionOpening, ...]:
        openings = []
        for consumer in self._consumers.opening:
            consumer.is_opening = True
            session = consumer.session
            openings.append(
                SessionOpening(
                    session.session_id, session.session_timeout_ms, session.consumer_name
                )
            )
        return tuple(openings)

    def _check_session(self, consumer: AttachedConsumer) -> None:
        if consumer.number:
            if consumer.number not in self.queue.sessions:
                self._session_ended(consumer)
            else:
                consumer.sync(
                    self._store.machine.applied_index, self.queue.held_by[consumer.number]
                )
        elif consumer.session.session_id in self.queue.session_numbers:
            self._find_session(consumer)
            self.wake()
        elif consumer.is_opening and not self.queue.has_room_for_session(
            consumer.session.session_timeout_ms
        ):
            self.detach(consumer)
            consumer.detach(
                RequestRefused("QUOTA", "the partition has no room for another session")
            )

    def _session_ended(self, consumer: AttachedConsumer) -> None:
        """While it thought that it held records."""
        text = (
            "the session has ended: the consumer was silent for longer than its timeout, the"
            " subscription was moved or purged, or a partition lost its majority. Open a new one"
        )
        self.detach(consumer)
        consumer.detach(RequestRefused("SESSION_EXPIRED", text))


def abandoned() -> RequestRefused:
    return RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted because it was unused")
