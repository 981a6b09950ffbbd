"""Keeps dead letters for the queues that have yet to store them.

A queue leaves a route for a while when it, or an exchange before it, is deleted and declared again.
A letter still *owes* it a copy then, until the queue returns or a new one joins the letter's route.
If neither the queue nor any exchange has changed, the queue was unbound, and is owed nothing.

A topic can outlive its queue. The next queue in that topic then *inherits* the owed letters, which
the topic may have stored before that queue began.

Exclusive queues are never owed a copy, since they do not return. Sets of letters are integers, as
in transit.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from node.base.work.steps import Steps
from node.delivery.dead_letters.routes import Destination, ReceivingQueue, RoutePlan
from node.delivery.dead_letters.targets import subscription_id_of
from node.delivery.dead_letters.transit import DestinationKey, Transit
from node.partition.offset_bits import first_bit
from node.partition.queues.tables import DeadLetterTable
from node.partition.queues.update import LetterCopies
from node.store.metadata.policies.subjects import owning_queue
from node.store.metadata.topics.model import SubscriptionKind

_STORED = ""  # in place of the path of a queue that has its copy

_Copies = Mapping[tuple[str, str], int]  # letters by queue and path, as in LetterCopies


class _Path(NamedTuple):
    """Identifies a queue and the exchanges before it. The log has these words, joined by spaces.
    Before 0.8.0 it lacks the topic, and has a single word for a queue that does not exist."""

    exchanges_id: str
    queue_id: str = ""
    topic_id: str = ""

    @classmethod
    def parse(cls, text: str) -> _Path:
        return cls(*text.split(" ", 2))


class OwedCopies:
    """Compares a resolved plan with what the log has `recorded` about its letters.

    `exchanges_id` identifies the present exchanges of the route.
    """

    def __init__(self, plan: RoutePlan, recorded: _Copies, exchanges_id: Callable[[], str]) -> None:
        self._plan = plan
        self._recorded = recorded
        self._exchanges_id = exchanges_id
        self._absent = self._find_absent() if recorded else {}
        self._orphaned = self._find_orphaned()

    def mark_plan(self) -> None:
        """Sets the plan's `off_route`, and what each of its destinations has `inherited`."""
        for (_, path), bits in self._absent.items():
            if path != _STORED:
                self._plan.off_route |= bits
        if self._orphaned:
            for _, _, destination in self._destinations():
                for bits in self._inherited_by(destination).values():
                    destination.inherited |= bits

    def unrecorded(self) -> int:
        """Returns the letters whose destinations the log must have before they are sent.

        That is needless for a single queue whose topic ends with it. If it is deleted, the letter
        has no copy anywhere, and waits for a route like a new one.
        """
        known = self._recorded_by_queue()
        letters = 0
        for queue, _, destination in self._destinations():
            if len(self._plan.destinations) > 1 or not self._has_own_topic(destination):
                letters |= destination.bits & ~known[queue.name]
        return letters

    def _has_own_topic(self, destination: Destination) -> bool:
        catalog = self._plan.catalog
        topic = destination.topic
        if topic is None or len(catalog.subscriptions_of(topic.number)) > 1:
            return False
        return bool(owning_queue(catalog, topic))

    def _recorded_by_queue(self) -> defaultdict[str, int]:
        known = defaultdict[str, int](int)
        for (name, _), bits in self._recorded.items():
            known[name] |= bits
        return known

    def changes(self, transit: Transit, waiting: int) -> list[LetterCopies]:
        """Returns all copies of the letters that still wait, unless the log has them already."""
        if not waiting:
            return []
        copies = defaultdict(int, self._absent)
        for queue, key, destination in self._destinations():
            owed = transit.unanswered(key, destination.bits)
            queue_id = destination.subscription.subscription_id if destination.subscription else ""
            path = _Path(self._exchanges_id(), queue_id, queue.topic_id)
            copies[queue.name, " ".join(path)] |= owed & ~destination.inherited
            copies[queue.name, _STORED] |= destination.bits ^ owed
            # These keep their former path, so that the next attempt recognizes them too.
            for former, bits in self._inherited_by(destination).items():
                copies[former] |= owed & bits
        present = _among(copies, waiting)
        if present == _among(self._recorded, waiting):
            return []
        return [LetterCopies(*key, bits) for key, bits in present.items()]

    def _find_absent(self) -> _Copies:
        """Returns the recorded copies for queues that have left the route, and may return."""
        known = self._recorded_by_queue()
        routed = defaultdict[str, int](int)
        rerouted = 0
        for queue, _, destination in self._destinations():
            routed[queue.name] |= destination.bits
            rerouted |= destination.bits & ~known[queue.name]
        absent = {
            (name, path): bits & ~routed[name]
            for (name, path), bits in self._recorded.items()
            if not self._is_unchanged(name, _Path.parse(path))
        }
        return _among(absent, self._plan.bits & ~rerouted)

    def _is_unchanged(self, queue: str, path: _Path) -> bool:
        queue_id = subscription_id_of(self._plan.catalog, self._plan.namespace, queue)
        is_same_queue = bool(queue_id) and path.queue_id == queue_id
        return is_same_queue and path.exchanges_id == self._exchanges_id()

    def _find_orphaned(self) -> Mapping[str, _Copies]:
        """Returns the recorded copies that are owed to deleted queues, by their topic's id."""
        orphaned = defaultdict[str, dict[tuple[str, str], int]](dict)
        for (name, text), bits in self._recorded.items():
            path = _Path.parse(text)
            if path.queue_id and self._plan.catalog.subscription_by_id(path.queue_id) is None:
                orphaned[path.topic_id][name, text] = bits
        return orphaned

    def _inherited_by(self, destination: Destination) -> _Copies:
        """A stream inherits nothing, because its readers see the earlier records of its topic."""
        subscription = destination.subscription
        topic = destination.topic
        if topic is None or subscription is None or subscription.kind is SubscriptionKind.STREAM:
            return {}
        return _among(self._orphaned.get(topic.topic_id, {}), destination.bits)

    def _destinations(self) -> Iterator[tuple[ReceivingQueue, DestinationKey, Destination]]:
        for key, destination in self._plan.destinations.items():
            if destination.queue is not None and destination.queue.topic_id:
                yield destination.queue, key, destination


def list_owed_queues(letters: DeadLetterTable, note: Callable[[str], None]) -> Steps[None]:
    """Calls `note` with each queue that is owed a copy, possibly several times."""
    for series in letters.series:
        for (queue, path), bits in series.copies_from(series.base_number).items():
            number = series.base_number
            # The bits include letters that have left since they were recorded.
            while path != _STORED and (later := bits >> (number - series.base_number)):
                yield
                owed = number + first_bit(later)
                number = letters.number_from(owed)
                if number == owed:
                    note(queue)
                    break


def _among(copies: _Copies, letters: int) -> _Copies:
    return {key: bits & letters for key, bits in copies.items() if bits & letters}
