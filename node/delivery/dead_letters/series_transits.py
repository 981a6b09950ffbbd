"""Remembers where the waiting dead letters of a queue go, so that a retry need not read them.

Each series of letters (letter_series.py) has a Transit, with the routes of its letters. If 10,000
letters wait for a full queue, a retry offers it one, and skips the others when that is refused. A
new binding could give those another destination, so the routes are forgotten when the catalog
changes.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE, RouteDigest, digest_of
from node.delivery.dead_letters.transit import DestinationKey, Transit
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.queues.update import (
    LetterRoute,
)
from node.store.metadata.catalog import TopicCatalog

# A series ends this far behind its oldest letter, because destinations keep a bit for each number.
SERIES_LETTERS_MAX = 100_000
# Waiting letters are routed again after any change of the catalog, but only at this average rate.
REROUTED_PER_S = 100


class SeriesTransits:
    """The transits of one queue's leader. `names_of` is that of DeadLetterMover."""

    def __init__(
        self,
        leader: QueueLeader,
        catalog: TopicCatalog,
        names_of: Callable[[str], tuple[str, str] | None],
    ) -> None:
        self._leader = leader
        self._letters = leader.queue.dead_letters
        self._catalog = catalog
        self._names_of = names_of
        self._transits: dict[int, Transit] = {}  # by the first number of their series
        self._obstacles: dict[DestinationKey, RequestRefused] = {}  # All transits share these.
        # The route and the catalog's version when the transits last forgot their routes.
        self._routed_with: object = None
        self._routed_version = 0
        self._rerouting = Deadline(0)
        self._digests: dict[tuple[int, LetterRoute], RouteDigest] = {}  # only the latest

    def enter(self, first: int) -> tuple[Transit, range]:
        """Returns the Transit of a letter, and the numbers from it on that its series can take.

        Bit 0 of that Transit then stands for the oldest letter that the series still has. Bit sets
        from before this call are therefore void.
        """
        start = self._letters.series_of(first).first_number
        oldest = self._letters.number_from(start)
        if start not in self._transits:
            self._transits[start] = Transit(obstacles=self._obstacles)
        transit = self._transits[start]
        transit.forget_below(oldest)
        later_starts = [
            one.first_number for one in self._letters.series if one.first_number > first
        ]
        return transit, range(first, min([oldest + SERIES_LETTERS_MAX, *later_starts]))

    def prepare_pass(self) -> bool:
        """Gives every destination another chance, and forgets the routes if they may be outdated.
        Returns whether the route of the oldest waiting letter has changed."""
        self._obstacles.clear()
        if not self._letters.wait_reason:
            self._transits.clear()
            return False
        in_use = {series.first_number for series in self._letters.occupied_series()}
        self._transits = {key: one for key, one in self._transits.items() if key in in_use}
        if self._routed_version == self._catalog.version:
            return False
        route = self._leader.dead_letters.route_of(self._letters.first_number) or ACTIVEMQ_ROUTE
        routed_with = self._leader.settings(), self.digest(route)
        has_changed = routed_with != self._routed_with
        if has_changed or not self._rerouting.left_s():
            self._routed_with = routed_with
            self._routed_version = self._catalog.version
            self._rerouting = Deadline(self._letters.records / REROUTED_PER_S)
            for transit in self._transits.values():
                transit.forget_routes()
        return has_changed

    def digest(self, route: LetterRoute) -> RouteDigest:
        key = self._catalog.version, route
        if key not in self._digests:
            namespace, _ = self._names_of(self._leader.queue.subscription_id) or ("", "")
            self._digests = {key: digest_of(self._catalog, namespace, route)}
        return self._digests[key]
