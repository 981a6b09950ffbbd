"""Records what the clients of a deployment did, and what its queues held between the changes."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from tests.simulation.whole.ledger import NEVER


@dataclass
class Span:
    began_at: float
    ended_at: float = NEVER

    def overlaps(self, other):
        return self.began_at <= other.ended_at and other.began_at <= self.ended_at


@dataclass(eq=False)
class Message:
    """`sending` ends with the confirmation. The sets hold names of queues."""

    body: str
    protocol: str
    exchange: str
    key: str
    sending: Span
    headers: dict = field(default_factory=dict)
    is_persistent: bool = True
    expires: bool = False
    has_group: bool = False
    has_key: bool = False
    is_rolled_back: bool = False
    seen_in: set = field(default_factory=set)
    acknowledged_in: set = field(default_factory=set)
    purged_in: set = field(default_factory=set)
    rejected_in: set = field(default_factory=set)
    discarded_in: set = field(default_factory=set)  # These rejections ask to discard it.
    poisoned_in: set = field(default_factory=set)  # ActiveMQ's rules apply to these rejections.

    def __repr__(self):
        target = f"{self.exchange}/{self.key}"
        return f"{self.body} ({self.protocol} to {target} at {self.sending.began_at:.3f})"


@dataclass
class Survey:
    """The content of a queue, as pairs of a Message and its RecordState."""

    span: Span
    records: list
    is_complete: bool = True

    def states_of(self, message):
        return [state for one, state in self.records if one is message]


class History:
    def __init__(self):
        self.messages = {}  # by body
        self.configurations = []  # Each has the Span in which some node may have used it.
        self.surveys = defaultdict(list)  # This and the following are keyed by queue.
        self.clearings = defaultdict(list)  # the Spans of purges and deletions
        self.outages = defaultdict(list)
        self.consumed_since = {}
        self.deleted = set()
        self.survivals = Counter()  # how often a topic has outlived its queue
        self.copies = {}  # the original of each restored queue

    @property
    def configuration(self):
        return self.configurations[-1][1]

    def reconfigure(self, change, configuration):
        if self.configurations:
            self.configurations[-1][0].ended_at = change.ended_at
        self.configurations.append((Span(change.began_at), configuration))

    def configurations_in(self, span):
        return [one for valid, one in self.configurations if valid.overlaps(span)]

    def settings_in(self, queue, span):
        return {one.queues[queue] for one in self.configurations_in(span) if queue in one.queues}

    def content(self, queue):
        return self.surveys[queue][-1].records if self.surveys[queue] else []

    def stay(self, message, queue, arrival, *, ignored_state=None):
        """Returns the Span in which the message last left the queue. It has no end if the last
        survey has found it there."""
        began_at = arrival.began_at
        present_at = arrival.ended_at
        for one in self.surveys[queue]:
            if states := set(one.states_of(message)):
                present_at = max(present_at, one.span.ended_at)
                if states != {ignored_state}:
                    began_at = max(began_at, one.span.began_at)
        later = (
            one.span.ended_at
            for one in self.surveys[queue]
            if one.is_complete and one.span.began_at > present_at
        )
        return Span(began_at, min(later, default=NEVER))
