"""Finds the end of each record: settled, waiting, dead-lettered or dropped for a counted reason.

A queue owes a record if a producer was told that it is stored there, if a consumer has seen it
there, or if it is the dead-letter target of a queue that owed the record and gave it up. It also
owes all records of a transaction of which any record has been seen.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import combinations

from tests.simulation.whole.account_rules import Expectation, by_cause
from tests.simulation.whole.delivery_rules import has_one_copy
from tests.simulation.whole.ledger import NEVER, now

_CLOCK_ERROR_S = 0.005  # Brokers count whole milliseconds.
# A rejection by these consumers asks a queue without a target to discard the message.
_DISCARDING = ("AMQP", "share group")
_COUNTED_AS = {
    "rejected": "rejection",
    "expired": "ttl",
    "exhausted": "delivery_limit",
    "evicted": "length_limit",
    "purged": "purge",
}


@dataclass
class FinalState:
    """Holds what a drained cluster reports.

    `waiting` has pairs of a message and a queue. `totals` has the counts of "expired" and
    "exhausted" records by queue. `node_totals` has those of "evicted" and "overflowed" records, or
    is None if a crash may have lost counts. `accounts` has the MessageAccount of each queue.
    `default_dead_letters` counts what ActiveMQ.DLQ has received. `kept` has pairs like `waiting`,
    for the dead letters that stay in queues without a target.
    """

    waiting: set
    totals: dict
    node_totals: dict | None
    accounts: dict = field(default_factory=dict)
    default_dead_letters: float = 0
    kept: list = field(default_factory=list)


class Accounting:
    """Counts outcomes in `facts`, and lists pairs of a rule and a text in `violations`."""

    def __init__(self, ledger, state, *, has_faults):
        self._ledger = ledger
        self._state = state
        self._has_faults = has_faults or ledger.origin is not None
        self._removed = defaultdict(dict)  # the possible causes, by queue and message
        self._ready_periods = {}
        self.facts = Counter()
        self.violations = []

    def check(self):
        ledger = self._ledger
        for message in ledger.messages.values():
            for queue in dict.fromkeys(message.route.reachable()):
                if self._is_owed(message, queue):
                    self._account(message, queue)
                if ledger.origin is None and (seen := ledger.of(message, queue)):
                    self._check_arrival(seen[0])
            if ledger.origin is None and message.met_full_queue:
                self._check_refusal(message)
        self._check_totals()
        if ledger.origin is None:  # A backup captures the queues at different times.
            for queue in self._state.accounts:
                self._check_dead_letter_count(queue)

    def _check_dead_letter_count(self, queue):
        """A destination must have received each message that the queue counts as dead-lettered."""
        accounts = self._state.accounts
        if any(accounts[one].began_late for one in (queue, *queue.targets)):
            return
        kept = 0 if queue.targets else self._state.default_dead_letters
        for target in queue.targets:
            direct = (one for one in self._ledger.messages.values() if target in one.route.queues)
            confirmed = (one for one in direct if one.confirmed_at < NEVER)
            kept += accounts[target].received
            kept -= sum(bool(self._was_stored(one, target)) for one in confirmed)
        if (counted := accounts[queue].dead_lettered) > kept:
            text = f"{queue.name} counts {counted}, but destinations have kept at most {kept}"
            self.violations.append(("dead letters miscounted", text))

    def expectation(self, queue):
        """Returns what the broker's account of the queue must show."""
        ledger, waiting = self._ledger, self._state.waiting
        possible = [one for one in ledger.messages.values() if self._may_have_reached(one, queue)]
        causes = {one: self._causes(one, queue, now()) for one in possible}
        has_copies = not all(self._arrives_once(one, queue) for one in possible)
        stored = [one for one in possible if self._was_stored(one, queue)]
        left = sum((one, queue) in waiting for one in possible)
        kept = sum(place is queue for _, place in self._state.kept)
        acks = sum(len(ledger.acts("ack", one, queue)) for one in possible)
        settled = [
            one
            for one in stored
            if any(
                ack.action == "ack" and ack.confirmed_at < NEVER for ack in ledger.of(one, queue)
            )
            or not (causes[one] or (one, queue) in waiting)
        ]
        counts = Counter(
            _COUNTED_AS.get(cause, cause) for some in causes.values() for cause in some
        )
        expected = Expectation(causes=dict.fromkeys(counts, NEVER) if has_copies else dict(counts))
        rejections = (h for one in possible for h in ledger.acts("reject", one, queue))
        expected.discards = sum(h.consumer.startswith(_DISCARDING) for h in rejections)
        if ledger.was_redriven(queue):
            expected.causes["redrive"] = NEVER
            settled = []
        # A forced promotion makes acknowledged records arrive again.
        repeated = self._state.accounts[queue].replayed if ledger.origin else 0
        expected.terms = {
            "received": (len(stored), NEVER if has_copies else len(possible) + min(repeated, acks)),
            "acknowledged": (len(settled), acks),
            "waiting": (left, NEVER if has_copies else left),
            "in_flight": (kept, kept),
        }
        if (letters := self._dead_letters_for(queue)) is not None:
            expected.terms["received"] = max(len(stored), letters), letters
        return expected

    def _may_have_reached(self, message, queue):
        if queue not in message.route.reachable() or message.sent_at > self._ledger.known_until:
            return False
        return message.transaction is None or self._ledger.may_have_committed(message.transaction)

    def _was_stored(self, message, queue):
        """An exchange confirms a message that only some of its queues have accepted."""
        is_accepted = queue.overflow == "drop-head" or self._ledger.of(message, queue)
        return is_accepted and self._is_owed(message, queue)

    def _arrives_once(self, message, queue):
        ledger = self._ledger
        return not (queue.is_in_cycle or ledger.redrives) and has_one_copy(ledger, message, queue)

    def _dead_letters_for(self, queue):
        """Returns what the accounts of its sources say that it has received, or None."""
        sources = self._ledger.layout.sources_of(queue)
        accounts = [self._state.accounts[one] for one in sources]
        if queue.role != "dead" or self._ledger.origin is not None:
            return None  # A backup captures the queues at different times.
        if any(one.began_late for one in (*accounts, self._state.accounts[queue])):
            return None
        if any(_forwards(one, "overflowed") for one in sources):
            return None
        return sum(one.dead_lettered for one in accounts)

    def _is_owed(self, message, queue):
        ledger = self._ledger
        if queue in message.route.queues and message.confirmed_at < ledger.complete_until:
            return True
        if message.transaction is not None and queue in message.route.queues:
            return ledger.shown_at(message.transaction) < NEVER
        earlier = ledger.inherited(message, queue)
        return bool(ledger.of(message, queue)) or any(
            one.received_at < ledger.complete_until for one in earlier
        )

    def _account(self, message, queue):
        if outcome := self._outcome(message, queue, ()):
            self.facts[outcome] += 1
            return
        causes = self._causes(message, queue, now())
        if causes and not queue.targets:
            text = f"{message} left {queue.name} ({' or '.join(causes)}), which has not kept it"
            self.violations.append(("removal that nobody chose", text))
        elif causes:
            targets = ", ".join(target.name for target in queue.targets)
            text = f"{message} left {queue.name} ({' or '.join(causes)}) but is not in {targets}"
            self.violations.append(("lost dead letter", text))
        elif queue.length_max and queue.overflow == "drop-head":
            text = f"{message} left {queue.name}, which never had {queue.length_max} others ready"
            self.violations.append(("lost below the length limit", text))
        else:
            self.violations.append(self._loss(message, queue))

    def _loss(self, message, queue):
        text = f"{message} is missing from {queue.name}"
        if acks := self._ledger.acts("ack", message, queue):
            return "torn transaction", f"{text}, as is the output of {acks[-1].transaction}"
        if (transaction := message.transaction) is None:
            return "lost record", text
        is_torn = any(self._is_seen(one) for one in transaction.outputs)
        return f"{'torn' if is_torn else 'lost'} transaction", f"{text}, and of {transaction}"

    def _is_seen(self, message):
        ledger = self._ledger
        return any(
            ledger.of(message, queue) or (message, queue) in self._state.waiting
            for queue in message.route.reachable()
        )

    def _is_acknowledged(self, message, queue):
        """An acknowledgement in a transaction counts only together with the output."""
        ledger = self._ledger

        def may_count(transaction):
            return ledger.shown_at(transaction) < NEVER or (
                ledger.may_have_committed(transaction)
                and all(self._may_be_stored(one) for one in transaction.outputs)
            )

        acks = ledger.acts("ack", message, queue)
        return any(one.transaction is None or may_count(one.transaction) for one in acks)

    def _may_be_stored(self, message):
        return all(
            (message, queue) in self._state.waiting
            or self._ledger.acts("ack", message, queue)
            or self._causes(message, queue, now())
            for queue in message.route.queues
        )

    def _outcome(self, message, queue, path):
        """Returns how the record ended in the queue, or "" if it is lost."""
        ledger = self._ledger
        if queue in path:
            return ""
        if (message, queue) in self._state.waiting:
            return "waiting, not due"
        if self._is_acknowledged(message, queue):
            is_drained = any(one.consumer == "drain" for one in ledger.of(message, queue))
            return "waiting, then drained" if is_drained else "settled"
        path = (*path, queue)
        if ledger.was_redriven(queue) and any(
            self._outcome(message, source, path) for source in message.sources_of(queue)
        ):
            return "redriven"
        causes = self._causes(message, queue, now())
        if (message, queue) in self._state.kept and {"rejected", "exhausted"} & set(causes):
            return "kept as a dead letter"
        has_arrived = queue.targets and all(self._outcome(message, t, path) for t in queue.targets)
        if not has_arrived:
            causes = [cause for cause in causes if self._may_remove(message, queue, cause)]
        if not causes:
            return ""
        # A record that was discarded on its way has never come here.
        if not any(self._may_be_discarded(message, earlier) for earlier in path[:-1]):
            self._removed[queue][message] = causes
        cause = causes[0] if len(causes) == 1 else "several possible causes"
        return f"{'dead-lettered' if has_arrived else 'dropped'}, {cause}"

    def _may_remove(self, message, queue, cause):
        """Returns whether somebody has chosen that this cause ends the record in this queue."""
        if cause == "rejected" and not queue.targets:
            consumers = [one.consumer for one in self._ledger.acts("reject", message, queue)]
            return any(name.startswith((*_DISCARDING, "STOMP")) for name in consumers)
        return cause != "exhausted" and _discards(queue, cause)

    def _causes(self, message, queue, until):
        """Returns the reasons for which the queue may have given the record up by that time."""
        is_direct = queue in message.route.queues
        possible = {
            "rejected": self._ledger.acts("reject", message, queue),
            "expired": self._expires_at(message, queue) <= until + _CLOCK_ERROR_S,
            "exhausted": self._may_be_exhausted(message, queue),
            "purged": self._may_be_purged(message, queue),
        }
        if queue.length_max and queue.overflow == "drop-head":
            # After the last eviction, the queue is full of records that are never evicted.
            # One of them can be this message, if a redrive brought it back.
            ready = self._ready_max(queue, message.due_at(queue), NEVER, message)
            possible["evicted"] = ready + self._was_returned(message, queue) >= queue.length_max
        elif queue.length_max and not (is_direct and message.confirmed_at < NEVER):
            ready = self._ready_max(queue, message.sent_at, NEVER, message)
            possible["overflowed"] = ready + len(message.batch) > queue.length_max
        return [cause for cause, is_possible in possible.items() if is_possible]

    def _was_returned(self, message, queue):
        """Returns whether a copy that the queue delivered may have come from a redrive."""
        ledger = self._ledger
        return any(
            redrive.queue in queue.targets and redrive.began_at <= one.received_at
            for redrive in ledger.redrives
            for one in (*ledger.inherited(message, queue), *ledger.of(message, queue))
        )

    def _expires_at(self, message, queue):
        own_ms = message.ttl_ms if queue in message.route.queues else 0
        return message.sent_at + min(own_ms or NEVER, queue.ttl_ms or NEVER) / 1000

    def _may_be_discarded(self, message, queue):
        return any(_discards(queue, cause) for cause in self._causes(message, queue, now()))

    def _may_be_purged(self, message, queue):
        return message.sent_at <= self._ledger.purged_at.get(queue, -NEVER)

    def _may_be_exhausted(self, message, queue):
        if queue.deliveries_max is None:
            return False
        unseen = sum(at >= message.sent_at for at in self._ledger.interruptions[queue])
        seen = len(self._ledger.of(message, queue))
        return self._has_faults or seen + unseen >= queue.deliveries_max

    def _ready_max(self, queue, first, last, other_than):
        """Returns the most records that may have been ready at once between two times."""
        if queue not in self._ready_periods:
            self._ready_periods[queue] = list(self._possibly_ready(queue))
        periods = [one[1:] for one in self._ready_periods[queue] if one[0] is not other_than]
        moments = [first, *(begin for begin, _ in periods if first < begin <= min(last, now()))]
        return max(sum(begin <= at <= end for begin, end in periods) for at in moments)

    def _possibly_ready(self, queue):
        """Yields a message and a period for each record, except those that were evicted."""
        ledger = self._ledger
        for message in ledger.messages.values():
            if not (copies := message.route.reachable().count(queue)):
                continue
            begin = message.due_at(queue) - _CLOCK_ERROR_S
            seen = [*ledger.inherited(message, queue), *ledger.of(message, queue)]
            end = max((one.received_at for one in seen), default=-NEVER)
            is_settled = any(one.action == "ack" and one.confirmed_at < NEVER for one in seen)
            may_leave_unseen = (
                self._expires_at(message, queue) < NEVER
                or self._may_be_exhausted(message, queue)
                or self._may_be_purged(message, queue)
                or (queue.overflow != "drop-head" and not seen)
            )
            if (message, queue) in self._state.waiting:
                end = NEVER
            elif message.refused_at < NEVER:
                end = message.refused_at
            elif may_leave_unseen and not (is_settled and ledger.origin is None):
                end = NEVER
            copies = max(copies, sum(one.action in ("ack", "reject") for one in seen))
            yield from [(message, begin, end)] * copies

    def _check_arrival(self, first):
        """Checks that a queue before this one had a reason to pass the record on."""
        message, queue = first.message, first.queue
        if queue in message.route.queues:
            if message.refused_at < NEVER and not message.met_full_queue:
                self.violations.append(("refused but stored", f"{first}"))
            return
        sources = message.sources_of(queue)
        causes = [(s, c) for s in sources for c in self._causes(message, s, first.received_at)]
        # This explains a dead letter, but never the loss of the copy that was stored later.
        causes += [(s, "overflowed") for s in sources if self._may_have_refused_first(message, s)]
        if not any(not _discards(s, cause) or _forwards(s, cause) for s, cause in causes):
            is_limited = any(source.length_max for source in sources)
            rule = "below the length limit" if is_limited else "without a cause"
            self.violations.append((f"dead-lettered {rule}", f"{first}"))

    def _may_have_refused_first(self, message, queue):
        """Returns whether the queue may have been full for an attempt that was then repeated."""
        if not (message.failed_first and queue.length_max and queue in message.route.queues):
            return False
        ready = self._ready_max(queue, message.sent_at, message.confirmed_at, message)
        return ready + len(message.batch) > queue.length_max

    def _check_refusal(self, message):
        (queue,) = message.route.queues
        self.facts["refused by a full queue"] += 1
        ready = self._ready_max(queue, message.sent_at, message.refused_at, message)
        ready += self._delayed_in_transactions(queue, message.sent_at, message.refused_at)
        if ready + len(message.batch) <= (queue.length_max or NEVER):
            text = f"{message} was refused by {queue.name} with at most {ready} ready"
            self.violations.append(("refused below the length limit", text))
        if not self._ledger.redrives and (seen := self._ledger.of(message, queue)):
            self.violations.append(("refused but stored", f"{seen[0]}"))

    def _delayed_in_transactions(self, queue, first, last):
        """A record takes room while its transaction is open, even if it is not due."""
        return sum(
            queue in one.route.queues and one.sent_at <= last < one.due_at(queue)
            for transaction in self._ledger.transactions
            if min(transaction.committed_at, transaction.aborted_at) >= first
            for one in transaction.outputs
        )

    def _check_totals(self):
        """Checks that the counters suffice for the records that only their causes explain."""
        for queue, removed in self._removed.items():
            self._check_counts(queue.name, removed.values(), self._state.totals[queue])
            account = self._state.accounts.get(queue)
            if account is not None and not account.began_late:
                counted = by_cause(*account.removals, *account.dead_letters)
                totals = {cause: counted[name] for cause, name in _COUNTED_AS.items()}
                self._check_counts(f"the account of {queue.name}", removed.values(), totals)
        if self._state.node_totals is not None:
            removed = [causes for some in self._removed.values() for causes in some.values()]
            self._check_counts("the cluster", removed, self._state.node_totals)

    def _check_counts(self, place, removed, totals):
        for size in range(1, len(totals) + 1):
            for names in combinations(totals, size):
                needed = sum(set(causes) <= set(names) for causes in removed)
                if needed > (counted := sum(totals[name] for name in names)):
                    text = f"{place} counts {counted} {' or '.join(names)} records of {needed}"
                    self.violations.append(("uncounted drop", text))


def _discards(queue, cause):
    """Returns whether a record that is given up for this cause may end without a dead letter."""
    if cause == "expired" and not queue.dead_letters_expired:
        return True
    return not queue.targets or cause in ("overflowed", "purged")


def _forwards(queue, cause):
    """Returns whether a record that may be discarded may also become a dead letter."""
    if cause == "expired":
        return queue.has_policy_ttl
    # Refused messages are dead-lettered from memory.
    return cause == "overflowed" and queue.overflow == "reject-publish-dlx"
