"""Records what clients did and were told. All times are virtual seconds, and NEVER is infinite.

The ledger holds no state of the broker. `accounting.py` and `delivery_rules.py` judge it.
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
    refused_at: float = NEVER  # The broker said that it did not store the message.
    met_full_queue: bool = False

    def __repr__(self):
        options = ("key", "delay_ms", "ttl_ms", "dedup_id")
        shown = "".join(f", {name}={value}" for name in options if (value := getattr(self, name)))
        return f"{self.value.decode()} ({self.producer} at {self.sent_at:.3f}{shown})"

    def confirm(self):
        self.confirmed_at = min(self.confirmed_at, now())

    def repeat(self):
        self.attempts += 1
        self.failed_first = self.confirmed_at == NEVER
        self.refused_at, self.met_full_queue = NEVER, False

    def refuse(self, *, is_full=False):
        """Notes a refusal. After a repeat, it says nothing about the earlier attempts."""
        if self.attempts == 1 and len(self.route.queues) + self.route.has_full_subscriber == 1:
            self.refused_at, self.met_full_queue = now(), is_full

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
        self.redrives = []
        self.exclusive_uses = []
        # Lists by queue the times at which a delivery may have missed its consumer.
        self.interruptions = defaultdict(list)
        self.origin = None
        self.complete_until = NEVER  # What happened before this time must have been kept.
        self.known_until = NEVER  # What happened in the origin after this time cannot have been.

    def restored(self, began_at, ended_at):
        """Returns the ledger for a restore of the backup that was taken between these times."""
        ledger = WholeLedger(self.layout)
        ledger.origin, ledger.complete_until, ledger.known_until = self, began_at, ended_at
        ledger.messages, ledger.interruptions = self.messages, self.interruptions
        ledger.redrives = [replace(one) for one in self.redrives if one.began_at <= ended_at]
        return ledger

    def of(self, message, queue):
        return self.handlings.get((message, queue), [])

    def inherited(self, message, queue):
        return self.origin.of(message, queue) if self.origin else []

    def all_handlings(self, queue=None):
        return [h for (_, q), some in self.handlings.items() if queue in (None, q) for h in some]

    def did(self, action, message, queue):
        """Returns whether a consumer's action may have taken effect in this cluster."""
        inherited = [h for h in self.inherited(message, queue) if h.acted_at <= self.known_until]
        return any(h.action == action for h in (*inherited, *self.of(message, queue)))

    def was_redriven(self, queue):
        return any(one.queue is queue for one in self.redrives)
