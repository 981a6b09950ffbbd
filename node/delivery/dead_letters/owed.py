"""Keeps at-least-once dead letters for the queues that have yet to store them.

A queue leaves a route for a while when it, or an exchange before it, is deleted and declared again.
A letter still *owes* it a copy then, until the queue returns or a new one joins the letter's route.
If neither the queue nor any exchange has changed, the queue was unbound, and is owed nothing.

Exclusive queues are never owed a copy, since they do not return. Sets of letters are integers, as
in transit.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property

from node.base.work.steps import Steps
from node.delivery.dead_letters.routes import RoutePlan
from node.delivery.dead_letters.targets import subscription_id_of
from node.delivery.dead_letters.transit import DestinationKey, Transit
from node.partition.offset_bits import first_bit
from node.partition.queues.tables import DeadLetterTable
from node.partition.queues.update import LetterCopies

_STORED = ""  # in place of the path of a queue that has its copy
_MISSING = "missing"  # and of one that does not exist

_Copies = Mapping[tuple[str, str], int]  # letters by queue and path, as in LetterCopies


class OwedCopies:
    """Compares a resolved plan with what the log has `recorded` about its letters.

    `exchanges_id` identifies the present exchanges of the route. `off_route` has the letters that
    owe a copy to a queue which the plan lacks.
    """

    def __init__(self, plan: RoutePlan, recorded: _Copies, exchanges_id: Callable[[], str]) -> None:
        self._plan = plan
        self._recorded = recorded
        self._exchanges_id = exchanges_id
        self._absent = self._find_absent() if recorded else {}
        self.off_route = 0
        for (_, path), bits in self._absent.items():
            if path != _STORED:
                self.off_route |= bits

    def changes(self, transit: Transit, waiting: int) -> list[LetterCopies]:
        """Returns all copies of the letters that still wait, unless the log has them already."""
        if not waiting:
            return []
        copies = defaultdict(int, self._absent)
        for queue, key, bits in self._destinations():
            owed = transit.unanswered(key, bits)
            copies[queue, self._paths[queue]] |= owed
            copies[queue, _STORED] |= bits ^ owed
        present = _among(copies, waiting)
        if present == _among(self._recorded, waiting):
            return []
        return [LetterCopies(*key, bits) for key, bits in present.items()]

    def _find_absent(self) -> _Copies:
        """Returns the recorded copies for queues that have left the route, and may return."""
        known = defaultdict[str, int](int)
        for (queue, _), bits in self._recorded.items():
            known[queue] |= bits
        routed = defaultdict[str, int](int)
        rerouted = 0
        for queue, _, bits in self._destinations():
            routed[queue] |= bits
            rerouted |= bits & ~known[queue]
        absent = {
            (queue, path): bits & ~routed[queue]
            for (queue, path), bits in self._recorded.items()
            if path == _MISSING or path != self._paths[queue]
        }
        return _among(absent, self._plan.bits & ~rerouted)

    def _destinations(self) -> Iterator[tuple[str, DestinationKey, int]]:
        for key, destination in self._plan.destinations.items():
            if destination.queue is not None and destination.queue.topic_id:
                yield destination.queue.name, key, destination.bits

    @cached_property
    def _paths(self) -> dict[str, str]:
        """The present path to each queue."""
        catalog = self._plan.catalog
        queues = [queue for queue, _ in self._recorded]
        queues += [queue for queue, _, _ in self._destinations()]
        exchanges_id = self._exchanges_id()
        paths = {}
        for queue in queues:
            queue_id = subscription_id_of(catalog, self._plan.namespace, queue)
            paths[queue] = f"{exchanges_id} {queue_id}" if queue_id else _MISSING
        return paths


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
