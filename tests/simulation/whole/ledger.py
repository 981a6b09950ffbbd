"""Records what clients did and were told. All times are virtual seconds, and NEVER is infinite.

The ledger holds no state of the broker. `accounting.py`, `delivery_rules.py` and
`transaction_rules.py` judge it.
"""

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, field, replace

from tests.simulation.whole.layout import QueuePlan, RoutePlan

NEVER = math.inf
LONG_DELAY_MS = 900_000  # No run lasts this long, so such a message ends as waiting.


def now():
    return asyncio.get_running_loop().time()


@dataclass(eq=False)
class SentTransaction:
    """Describes a transaction of any protocol. Its outcome is unknown unless it is entered.

    `outputs` are its SentMessages, and `inputs` the Handlings that it acknowledges.
    """

    producer: str
    began_at: float
    outputs: list = field(default_factory=list)
    inputs: list = field(default_factory=list)
    commit_sent_at: float = NEVER
    committed_at: float = NEVER
    aborted_at: float = NEVER

    def __repr__(self):
        return (
            f"the {self.producer} (begun at {self.began_at:.3f}, commit sent at"
            f" {self.commit_sent_at:.3f}, committed at {self.committed_at:.3f}, aborted at"
            f" {self.aborted_at:.3f})"
        )

    def send(self, messages):
        """Adds messages before they are sent. Only `committed` may confirm them."""
        for message in messages:
            message.transaction = self
            self.outputs.append(message)

    def acknowledge(self, handlings):
        """Adds deliveries before they are acknowledged. Only `committed` may confirm them."""
        for one in handlings:
            one.transaction, one.action, one.acted_at = self, "ack", now()
            self.inputs.append(one)

    def committing(self):
        """Notes that the first request that can commit the transaction is about to be sent."""
        self.commit_sent_at = min(self.commit_sent_at, now())

    def committed(self):
        self.committed_at = now()
        for message in self.outputs:
            message.confirm()
        for one in self.inputs:
            one.confirmed_at = now()  # A transaction never commits on a lost lease.

    def aborted(self):
        """Notes that the client was told that the transaction will never commit."""
        self.aborted_at = now()


@dataclass(eq=False)
class SentMessage:
    """Describes a message, whose `value` is unique. `batch` lists those that were sent with it."""

    value: bytes
    route: RoutePlan
    producer: str
    key: bytes
    sent_at: float
    priority: int = 0
    delay_ms: int = 0
    ttl_ms: int = 0
    dedup_id: str = ""
    batch: list = field(default_factory=list)
    attempts: int = 1
    failed_first: bool = False  # It was not confirmed when it was sent again.
    confirmed_at: float = NEVER
    repeat_confirmed_at: float = NEVER
    refused_at: float = NEVER  # The broker said that it did not store the message.
    met_full_queue: bool = False
    transaction: SentTransaction | None = None

    def __repr__(self):
        options = ("key", "delay_ms", "ttl_ms", "dedup_id")
        shown = "".join(f", {name}={value}" for name in options if (value := getattr(self, name)))
        return f"{self.value.decode()} ({self.producer} at {self.sent_at:.3f}{shown})"

    def confirm(self):
        self.confirmed_at = min(self.confirmed_at, now())
        if self.attempts > 1:
            self.repeat_confirmed_at = now()

    def repeat(self):
        self.attempts += 1
        self.failed_first = self.confirmed_at == NEVER
        self.refused_at, self.met_full_queue = NEVER, False

    def refuse(self, *, is_full=False):
        """Notes a refusal. After a repeat, it says nothing about the earlier attempts."""
        if self.attempts == 1 and len(self.route.queues) + self.route.has_full_subscriber == 1:
            self.refused_at, self.met_full_queue = now(), is_full

    def may_be_stored_again(self, queue, since=-NEVER):
        """Returns whether a repeat may have reached the queue's added partition after that time.

        Dedup ids stay in their partition, so the repeat is then stored as a new record.
        """
        last_at = NEVER if self.failed_first else self.repeat_confirmed_at
        is_late = last_at >= max(since, queue.growth_began_at)
        return self.attempts > 1 and queue.has_grown and is_late

    def sources_of(self, queue):
        """Returns the queues from which this message can be dead-lettered to the queue."""
        return [one for one in self.route.reachable() if queue in one.targets]

    def due_at(self, queue):
        """Returns the earliest time at which the queue may deliver the message."""
        return self.sent_at + (self.delay_ms / 1000 if queue in self.route.queues else 0)


@dataclass(eq=False)
class Handling:
    """Describes one delivery of a message, and what the consumer did with it.

    The broker granted it between `granted_after` and `received_at`. The lease certainly lasted
    until `leased_until`, unless it was settled. Deliveries that came together share a `group`.
    `action` is "ack", "reject", "retry", "release" or "abandon".
    """

    message: SentMessage
    queue: QueuePlan
    consumer: str
    group: int
    granted_after: float
    received_at: float
    leased_until: float
    action: str = "abandon"
    acted_at: float = NEVER
    confirmed_at: float = NEVER
    transaction: SentTransaction | None = None

    def __repr__(self):
        return (
            f"{self.message} from {self.queue.name} to {self.consumer} at {self.received_at:.3f}"
            f" ({self.action} at {self.acted_at:.3f})"
        )

    @property
    def held_until(self):
        return min(self.acted_at, self.leased_until)

    def confirm(self):
        """Notes that the broker accepted the action. Some protocols also accept one too late."""
        if now() < self.leased_until:
            self.confirmed_at = now()


@dataclass
class Period:
    """Describes a redrive of a queue, or the exclusive use of a queue by `owner`."""

    queue: QueuePlan
    began_at: float
    ended_at: float = NEVER
    owner: str = ""


class WholeLedger:
    """Holds the history of one cluster. A restored cluster continues a copy of its origin's."""

    def __init__(self, layout):
        self.layout = layout
        self.messages = {}  # by value
        self.handlings = defaultdict(list)  # by message and queue
        self.transactions = []
        self.redrives = []
        self.purged_at = {}  # The purge of each of these queues had ended by then.
        self.exclusive_uses = []
        # Lists by queue the times at which a delivery may have missed its consumer.
        self.interruptions = defaultdict(list)
        self.origin = None
        self.complete_until = NEVER  # What happened before this time must have been kept.
        self.repeats_from = NEVER  # What was acknowledged since may be delivered again.
        self.known_until = NEVER  # What happened in the origin after this time cannot have been.

    def restored(self, began_at, ended_at):
        """Returns the ledger for a restore of the backup that was taken between these times."""
        ledger = WholeLedger(self.layout)
        ledger.origin, ledger.complete_until, ledger.known_until = self, began_at, ended_at
        ledger.repeats_from = began_at
        ledger.messages, ledger.interruptions = self.messages, self.interruptions
        ledger.transactions = self.transactions
        ledger.purged_at = self.purged_at
        ledger.redrives = [replace(one) for one in self.redrives if one.began_at <= ended_at]
        return ledger

    def of(self, message, queue):
        return self.handlings.get((message, queue), [])

    def inherited(self, message, queue):
        return self.origin.of(message, queue) if self.origin else []

    def all_handlings(self, queue=None):
        return [h for (_, q), some in self.handlings.items() if queue in (None, q) for h in some]

    def acts(self, action, message, queue):
        """Returns the deliveries on which a consumer's action may have taken effect here."""
        inherited = [h for h in self.inherited(message, queue) if h.acted_at <= self.known_until]
        return [h for h in (*inherited, *self.of(message, queue)) if h.action == action]

    def may_have_committed(self, transaction):
        """Returns whether the answers to its client leave a commit in this cluster possible."""
        return transaction.aborted_at == NEVER and transaction.commit_sent_at < self.known_until

    def shown_at(self, transaction):
        """Returns when a reply or a delivery first proved the commit in this cluster, or NEVER."""
        if not self.may_have_committed(transaction):
            return NEVER
        places = [(m, queue) for m in transaction.outputs for queue in m.route.reachable()]
        earlier = [h.received_at for place in places for h in self.inherited(*place)]
        times = [at for at in (transaction.committed_at, *earlier) if at < self.complete_until]
        times += [h.received_at for place in places for h in self.of(*place)]
        return min(times, default=NEVER)

    def was_redriven(self, queue):
        return any(one.queue is queue for one in self.redrives)
