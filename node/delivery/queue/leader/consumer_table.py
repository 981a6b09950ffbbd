"""Indexes the consumers of a queue leader, so that an update visits only those that it affects.

A consumer is *pooled* if its node directs credit by supply reports. The others, such as pulls, are
told one by one whether the queue has a backlog. A consumer that *takes over* is an exclusive
consumer of ActiveMQ: the oldest one receives all records, and the others are on standby.

A *pull* is a single request for records, and its session is recognized by having no timeout. A
consumer's `number` is that of its session, or 0 until it is bound to one. A *suspect* is a record
that may have crashed a consumer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial

from node.base.background.weak import ignore
from node.delivery.queue.leader.presence import ConsumerPresence
from node.delivery.queue.scheduling.attached import STANDBY, AttachedConsumer
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.reserve import count_acknowledged
from node.log.read.request import ReceiveLimits
from node.partition.commands import SESSIONS_MAX
from node.partition.queues.queue import Queue

_ENDED_PULLS_MAX = 1_000


@dataclass(slots=True)
class _BacklogGroup:
    """Holds consumers that can receive the same records and are notified in the same way."""

    members: dict[AttachedConsumer, None] = field(default_factory=dict)
    has_backlog: bool = False


class ConsumerTable:
    """Holds the attached consumers of one queue by session id, and keeps `selector` current.

    `unbound` lists those whose session is not open yet. `active_session_id` names the only
    session that may receive records, and is empty if all may.
    """

    def __init__(self, queue: Queue) -> None:
        self.selector = ConsumerSelector()
        self.unbound: dict[AttachedConsumer, None] = {}
        self.shared: dict[AttachedConsumer, None] = {}  # those of protocol adapters
        self.active_session_id = ""
        self._takeover_id = ""  # the session whose consumer has taken over
        self._outranked_id = ""  # the single active session, while it hands over
        self._is_new = True  # until the first `choose_active`
        self._queue = queue
        self._by_id: dict[str, AttachedConsumer] = {}
        # By receive limits and `is_pooled`.
        self._groups: dict[tuple[ReceiveLimits, bool], _BacklogGroup] = {}
        self._changed: dict[AttachedConsumer, None] = {}  # since the last `notify_backlog`
        self._pulls: dict[str, dict[str, None]] = {}  # session ids by caller; some have ended
        self._pulls_added = 0  # since `_index_pulls` last dropped the ended ones
        self._withdrawals = queue.withdrawals  # the queue's counter at the last full sync
        self._volunteers: dict[AttachedConsumer, None] = {}  # those that ask for a suspect
        opening = partial(_opening_streams, self.unbound)
        self.presence = ConsumerPresence(queue, self._by_id.__contains__, opening)
        self._index_pulls()

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[AttachedConsumer]:
        return iter(list(self._by_id.values()))

    def session_ids(self) -> list[str]:
        return list(self._by_id)

    def get(self, session_id: str) -> AttachedConsumer | None:
        return self._by_id.get(session_id)

    @property
    def has_pooled(self) -> bool:
        return any(is_pooled for _, is_pooled in self._groups)

    def unpooled(self) -> Iterator[AttachedConsumer]:
        """Yields the pulls."""
        for (_, is_pooled), group in self._groups.items():
            if not is_pooled:
                yield from group.members

    def take_volunteers(self) -> list[AttachedConsumer]:
        """Returns the consumers that have asked for a suspect since the last call."""
        volunteers = [one for one in self._volunteers if one.take_volunteering()]
        self._volunteers = {}
        return volunteers

    def add(self, consumer: AttachedConsumer) -> None:
        self._by_id[consumer.session.session_id] = consumer
        self.unbound[consumer] = None
        if consumer.is_shared:
            self.shared[consumer] = None
        key = consumer.limits, consumer.is_pooled
        self._groups.setdefault(key, _BacklogGroup()).members[consumer] = None
        consumer.report_credit_to(self._credit_changed)
        if not consumer.session.session_timeout_ms:
            self._add_pull(consumer.session.session_id)
            self._pulls_added += 1
            if self._pulls_added > len(self._queue.sessions) + _ENDED_PULLS_MAX:
                self._index_pulls()

    def note_bound(self, consumer: AttachedConsumer) -> None:
        self.unbound.pop(consumer, None)

    def sessions_of(self, caller: str) -> list[int]:
        """Returns the numbers of a caller's open pull sessions. `caller` is the start of their ids,
        up to and including the slash."""
        numbers = self._queue.session_numbers
        pulls = self._pulls.get(caller, {})
        for ended in [one for one in pulls if one not in numbers and one not in self._by_id]:
            del pulls[ended]
        return [numbers[session_id] for session_id in pulls if session_id in numbers]

    def _index_pulls(self) -> None:
        self._pulls = {}
        self._pulls_added = 0
        for session_id in (*self._queue.session_numbers, *self._by_id):
            self._add_pull(session_id)

    def _add_pull(self, session_id: str) -> None:
        caller = session_id[: session_id.find("/") + 1]  # empty without a slash
        if caller:
            self._pulls.setdefault(caller, {})[session_id] = None

    def remove(self, consumer: AttachedConsumer) -> None:
        """Removes the consumer, unless another one has already replaced it."""
        if self._by_id.get(consumer.session.session_id) is not consumer:
            return
        del self._by_id[consumer.session.session_id]
        consumer.report_credit_to(ignore)
        self.unbound.pop(consumer, None)
        self.shared.pop(consumer, None)
        self._changed.pop(consumer, None)
        self._volunteers.pop(consumer, None)
        self.selector.remove(consumer)
        key = consumer.limits, consumer.is_pooled
        del self._groups[key].members[consumer]
        if not self._groups[key].members:
            del self._groups[key]

    def begin_entry(self, index: int, *, single_active: bool) -> ConsumerSelector:
        """Returns the selector, prepared for the grants of the entry at `index`."""
        self.selector.begin(index)
        self.choose_active(single_active=single_active)
        return self.selector

    @contextmanager
    def serving_new_pulls(self) -> Iterator[None]:
        """Lets an update lease records to the pulls whose sessions it opens, which saves a Raft
        round.

        Their numbers are predictable, because only updates open sessions, in the order of
        `unbound`, and no other update is in flight. The pulls receive the leases when they are
        bound.
        """
        sessions = self._queue.sessions
        number = self._queue.next_session
        with ExitStack() as served:
            if not self.active_session_id and len(sessions) + len(self.unbound) <= SESSIONS_MAX:
                for consumer in self.unbound:
                    if consumer.session.session_id in sessions.numbers:
                        continue
                    # A pull with `key_runs` must wait until this update has classified the newest
                    # records.
                    is_pull = not consumer.session.session_timeout_ms
                    if is_pull and not (consumer.session.key_runs or consumer.detached):
                        served.callback(self.selector.update, consumer)
                        served.enter_context(consumer.served_as(number))
                        self.selector.update(consumer)
                    number += 1
            yield

    def choose_active(self, *, single_active: bool) -> str:
        """Puts the other sessions on standby if one is exclusive, takes over or is the single
        active one. Returns `active_session_id`."""
        session_id = self.presence.exclusive_session_id
        if not session_id and (self.presence.has_takeovers or self._takeover_id):
            session_id = self._takeover_id = self._takeover_session_id()
        outranked_id = ""
        if single_active and not session_id:
            session_id = self._single_active_session_id()
            successor_id = self._outranking_session_id(session_id)
            if successor_id and self._holds_records(session_id):
                outranked_id = session_id
            elif successor_id:
                session_id = successor_id
        self._is_new = False
        if session_id != self.active_session_id or outranked_id != self._outranked_id:
            self.active_session_id = session_id
            self._outranked_id = outranked_id
            for other, consumer in self._by_id.items():
                consumer.set_standby(self.is_standby(other))
                self._credit_changed(consumer)
        return session_id

    def is_standby(self, session_id: str) -> bool:
        return self.active_session_id not in ("", session_id) or session_id == self._outranked_id

    def is_owner(self, number: int) -> bool:
        """Returns whether a session keeps its message groups while it holds no record of them."""
        session = self._queue.sessions.get(number)
        if session is None or not session.timeout_ms:
            return False
        is_served = self.active_session_id in ("", session.session_id)
        return is_served and self.presence.is_consumer(number)

    @property
    def is_handing_over(self) -> bool:
        """Whether the active session is due for replacement and holds no more records. It is due if
        its consumer had taken over and has left, or if a higher priority outranks it."""
        if self._outranked_id:
            return not self._holds_records(self._outranked_id)
        number = self._queue.session_numbers.get(self._takeover_id) if self._takeover_id else None
        if number is None:
            return False
        return not (self.presence.is_consumer(number) or self._queue.held_by[number])

    def _takeover_session_id(self) -> str:
        """Chooses among the sessions that take over. One stays active until it has neither a
        consumer nor records."""
        numbers = self._queue.session_numbers
        held_by = self._queue.held_by
        current = self._by_id.get(self._takeover_id)
        if current is not None and current.credit.proposed_records:
            return self._takeover_id
        takeovers = self.presence.takeovers()
        holding = [
            session_id for session_id in takeovers if held_by.get(numbers.get(session_id, 0))
        ]
        present = [session_id for session_id, has_consumer in takeovers.items() if has_consumer]
        if self._takeover_id in (*holding, *present):
            return self._takeover_id
        return min(holding or present, default="")

    def _single_active_session_id(self) -> str:
        """Keeps the active session while it has a consumer, and otherwise chooses the oldest."""
        queue = self._queue
        is_consumer = self.presence.is_consumer
        number = queue.session_numbers.get(self.active_session_id, 0)
        if not (number and is_consumer(number)):
            candidates = list(filter(is_consumer, queue.sessions))
            # A shared session can be older than its consumers, so the previous leader may have
            # chosen a younger one.
            holding = [one for one in candidates if queue.held_by[one]] if self._is_new else []
            number = min(holding or candidates, default=0)
        return queue.sessions[number].session_id if number else ""

    def _outranking_session_id(self, session_id: str) -> str:
        """Returns the adapters' session with the highest priority above this one's, or ""."""
        active = self._by_id.get(session_id)
        if active is None:
            return ""
        best = active
        for consumer in self.shared:
            is_consumer = consumer.number and self.presence.is_consumer(consumer.number)
            if is_consumer and consumer.session.priority > best.session.priority:
                best = consumer
        return "" if best is active else best.session.session_id

    def _holds_records(self, session_id: str) -> bool:
        consumer = self._by_id.get(session_id)
        if consumer is not None and consumer.credit.proposed_records:
            return True
        return bool(self._queue.held_by.get(self._queue.session_numbers.get(session_id, 0)))

    def renew_credit(
        self, index: int, acks: Sequence[tuple[AttachedConsumer, Sequence[int]]]
    ) -> int:
        """Renews credit for the acknowledgements in the entry at `index`, and returns how much.

        Each consumer comes with a `settled` column. Only records that are certain to leave its own
        leases count, and each counts once however often it is named.
        """
        counted: dict[int, int] = {}  # bits by lease
        renewed_records = 0
        for consumer, settled in acks:
            if consumer.reserve is not None:
                counted = consumer.reserve.replaced | counted
            if records := count_acknowledged(self._queue.leases, consumer.number, settled, counted):
                self.selector.renew(consumer, index, records)
                renewed_records += records
        return renewed_records

    def sync_from_state(self, applied_index: int) -> None:
        """Updates how many records the consumers hold, where that may have changed."""
        in_flight = self.selector.in_flight
        held_by = self._queue.held_by
        for consumer in list(in_flight):
            consumer.sync(applied_index, held_by.get(consumer.number, 0), self._queue.leases)
            if not consumer.is_in_flight:
                del in_flight[consumer]
        if self._withdrawals != self._queue.withdrawals:
            self._withdrawals = self._queue.withdrawals
            for consumer in self:
                consumer.sync(applied_index, held_by.get(consumer.number, 0), self._queue.leases)

    def give(self, lease_id: int, session: int, applied_index: int) -> None:
        """Queues a committed lease for sending, if its session has a consumer here."""
        consumer = self._by_id.get(self._queue.sessions[session].session_id)
        if consumer is not None and consumer.number:
            consumer.give(lease_id)
            consumer.sync(applied_index, self._queue.held_by[session], self._queue.leases)

    def notify_backlog(
        self,
        has_supply: bool,
        has_oversized_for: Callable[[ReceiveLimits], bool],
        *,
        has_suspects: bool,
    ) -> None:
        """Notifies consumers of the records that no supply report announces to them.

        Pulls do not follow supply reports, and a record that was too large for some consumers
        concerns only the others. An isolated consumer keeps its credit here only while the queue
        `has_suspects` that it may lease now.
        """
        changed, self._changed = self._changed, {}
        for (limits, is_pooled), group in self._groups.items():
            has_backlog = (has_supply and not is_pooled) or has_oversized_for(limits)
            if has_backlog != group.has_backlog:
                group.has_backlog = has_backlog
                changed.update(group.members)
            elif has_backlog:
                changed.update((c, None) for c in self.selector.in_flight if c in group.members)
        for consumer in changed:
            if consumer.number:
                group = self._groups[consumer.limits, consumer.is_pooled]
                has_suspect = has_suspects and consumer.isolation.awaits_suspect
                has_common_backlog = (group.has_backlog or has_suspect) and not consumer.selector
                has_backlog = (
                    has_common_backlog
                    or consumer.rotation.has_offer
                    or consumer.has_inherited_leases
                )
                consumer.set_backlog(has_backlog and consumer.phase is not STANDBY)

    def _credit_changed(self, consumer: AttachedConsumer) -> None:
        self._changed[consumer] = None
        if consumer.isolation.volunteers:
            self._volunteers[consumer] = None
        self.selector.update(consumer)


def _opening_streams(unbound: dict[AttachedConsumer, None]) -> Iterator[str]:
    return (one.session.session_id for one in unbound if one.session.session_timeout_ms)
