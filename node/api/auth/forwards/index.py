"""Keeps the forwards of all covered endpoints (coverage.py) in step with the catalog.

Every change leads to the same work: *visit* an endpoint, which reads its routes and stores its
forwards, and then visit the endpoints to which those routes lead. Only the first endpoint differs:

    Change                                  Work (work.py)
    a queue, topic, exchange or binding     an update from that endpoint, if it is covered
    a new deny entry                        a scan of its pattern, and one of what is in memory
    a policy that sets a forward            all scans again
    an inbound MQTT mapping                 the scan of what is in memory
    a start, or a restored checkpoint       a new index, with the scans for all deny entries

For example, a deny of `payroll` visits `payroll` and its dead-letter queue `failed`. If `failed`
later gets a target of its own, it is covered, so an update visits it and that target.

The work takes time. A check must not trust a missing forward while `is_loading` or
`may_lack_sources` is true.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from node.api.auth.deny_rules import (
    DenyRules,
    stored_names,
    unreadable_patterns,
)
from node.api.auth.forwards.coverage import Coverage
from node.api.auth.forwards.endpoints import (
    Arrival,
    Endpoint,
    Forward,
    destination_of,
    exchange_endpoint,
    topic_endpoint,
)
from node.api.auth.forwards.routes import read_routes, targets_of_policy
from node.api.auth.forwards.table import ForwardTable
from node.api.auth.forwards.work import Change, IndexWork, Scan, ScanKey
from node.base.work.steps import Steps
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.denied_sources import inheriting_numbers
from node.store.metadata.listing import key_prefixes
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, QUEUE_KIND, StoredObject
from node.store.metadata.objects.mqtt_mappings import MappingDirectory
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS
from node.store.metadata.routing.model import PREDECLARED, StoredBinding, StoredExchange
from node.store.metadata.security.model import StoredAcl
from node.store.metadata.topics.model import Subscription, Topic

_STEPS_PER_TURN = 250  # A count, so that an ordinary change always takes only one turn.
_NAMES_PER_LISTING = 256
_POLICY_FIELDS = (*DEAD_LETTER_FIELDS, "alternate_exchange")


class ForwardIndex:
    """Belongs to one catalog, which calls `note`. Use `forwards_of` to get it."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self.table = ForwardTable()
        # RoutedDenies caches its answers until `changes` rises, and the SourceRecorder its rules
        # until `entry_changes` does.
        self.changes = 0
        self.entry_changes = 0
        # The endpoints that may have new denied sources. The SourceRecorder takes them from here.
        self.unrecorded: dict[Arrival, None] = {}
        # Until the node serves calls, an added entry may be an old one replayed from the log.
        self.is_serving = False
        self._catalog = catalog
        self._mappings = MappingDirectory(catalog)
        self._policies = policies_of(catalog)
        self._version = -1  # of the catalog at the last `refresh`
        self._coverage = Coverage(catalog, self.table)
        self._work = IndexWork(self._follow_change)
        self._first_scans: set[ScanKey] = set()  # unfinished, for entries that predate the start
        self._new_targets: set[Endpoint] = set()  # of the policies that scans are still applying
        if catalog.has_denies:
            self._work.start_scan(Scan.ENTRIES, self._scan_entries())
            self._first_scans.add(Scan.ENTRIES)

    # --- for the checks of rights ----------------------------------------------------------------

    def is_loading(self, rules: DenyRules) -> bool:
        """Returns whether the node has yet to follow these entries after its start."""
        scans = self._first_scans
        return bool(scans) and not scans.isdisjoint(
            (Scan.ENTRIES, Scan.IN_MEMORY, *rules.unreadable)
        )

    def may_lack_sources(self, rules: DenyRules, target: Endpoint) -> bool:
        """Returns whether a new policy forwards to the target, and its scan has not ended."""
        if target not in self._new_targets:
            return False
        return any(name in self._work.scans for name in (Scan.IN_MEMORY, *rules.unreadable))

    def denied_sources(self, resource: str) -> tuple[str, ...]:
        """Returns what is recorded for a topic or an exclusive queue."""
        return self._coverage.denied_sources(resource)

    def record_exclusive_sources(self, queue: StoredObject, sources: tuple[str, ...]) -> None:
        """Stores the denied sources of an exclusive queue, which has no topic to keep them."""
        self._coverage.set_exclusive_sources(queue, sources)
        self.changes += 1

    # --- changes to the catalog ------------------------------------------------------------------

    def note(self, row: object) -> None:
        """Queues the work for a row that a catalog command is about to store or drop."""
        if isinstance(row, StoredAcl):
            self.entry_changes += row.rule.is_deny
            if row.rule not in self._catalog.acls:
                self._add_entry(row, is_first=not self.is_serving)
        elif not self._coverage.patterns:
            return
        elif isinstance(row, StoredBinding):
            self._work.queue_update(row)
            if row.queue_key:
                self._work.queue_update(destination_of(row))
        elif isinstance(row, StoredExchange):
            self._work.queue_update(Endpoint(row.namespace, row.name, True))
        elif isinstance(row, Topic):
            self._note_topics(row, self._catalog.topic(row.number))
        elif isinstance(row, Subscription):
            self._note_topics(self._catalog.topic(row.topic))
        elif isinstance(row, StoredObject) and row.kind == QUEUE_KIND:
            self._coverage.note_queue(row)
            self._work.queue_update(topic_endpoint(row.name))
            self._note_topics(self._catalog.topic_by_id(row.topic_id))
        elif isinstance(row, StoredObject) and row.kind == MQTT_INBOUND_KIND:
            self._work.start_scan(Scan.IN_MEMORY, self._scan_memory())

    def _note_topics(self, *topics: Topic | None) -> None:
        for topic in filter(None, topics):
            self._work.queue_update(topic_endpoint(topic.name))

    def _add_entry(self, row: StoredAcl, *, is_first: bool) -> None:
        if not row.rule.is_deny:
            return
        for pattern in unreadable_patterns([row.rule]):
            # A known pattern is scanned again, as only existing entries become denied sources.
            self._coverage.add_pattern(pattern)
            self._work.start_scan(pattern, self._scan_pattern(pattern))
            self._work.start_scan(Scan.IN_MEMORY, self._scan_memory())
            if is_first:
                self._first_scans.update((pattern, Scan.IN_MEMORY))

    def _follow_policies(self) -> None:
        """Restarts the scans if the policies have changed and any of them sets a forward."""
        old = self._policies
        new = policies_of(self._catalog)
        self._policies = new
        if old is new or not (old.sets(*_POLICY_FIELDS) or new.sets(*_POLICY_FIELDS)):
            return
        self.changes += 1
        known = {one.SerializeToString() for one in old.policies}
        for policy in new.policies:
            if policy.SerializeToString() not in known:
                self._new_targets.update(targets_of_policy(self._catalog, policy))
        self._work.start_scan(Scan.IN_MEMORY, self._scan_memory())
        for pattern in self._coverage.patterns:
            self._work.start_scan(pattern, self._scan_pattern(pattern))

    # --- running the work ------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        if self._work.is_pending:
            return True
        return bool(self._coverage.patterns) and self._policies is not policies_of(self._catalog)

    def refresh(self) -> None:
        """Takes one turn for each version of the catalog, which suffices for ordinary changes."""
        if self._version != self._catalog.version:
            self._version = self._catalog.version
            self.take_turn()

    def take_turn(self) -> None:
        """Advances the updates and scans by a few steps.

        Raises CorruptRow, after which the catalog gets a new index.
        """
        try:
            self._follow_policies()
            for _ in range(_STEPS_PER_TURN):
                if not self.has_work:
                    break
                if (ended := self._work.step()) is not None:
                    self._scan_ended(ended)
        except Exception:
            self._catalog.route_index = None  # A scan cannot continue after an error.
            raise

    def _scan_ended(self, key: ScanKey) -> None:
        self._first_scans.discard(key)
        self.changes += 1
        if not self._work.scans:
            self._new_targets.clear()

    # --- where updates and scans begin -----------------------------------------------------------

    def _follow_change(self, changed: Change) -> Steps[None]:
        """Runs one update. It skips the endpoints reached earlier, which get their own updates."""
        if isinstance(changed, Endpoint):
            if self._coverage.covers(changed):
                yield from self._follow(changed, self._coverage.reached)
        elif self._coverage.covers(Endpoint(changed.namespace, changed.source, True)):
            yield from self._follow(destination_of(changed), self._coverage.reached)
            if changed.queue_key and not self._catalog.objects.get((QUEUE_KIND, changed.queue_key)):
                self._coverage.forget(destination_of(changed))

    def _scan_entries(self) -> Steps[None]:
        for row in list(self._catalog.acls.values()):
            self._add_entry(row, is_first=True)
            yield

    def _scan_pattern(self, pattern: str) -> Steps[None]:
        seen: set[Endpoint] = set()
        if not pattern.endswith("*"):
            for name in stored_names(pattern):
                yield from self._follow(topic_endpoint(name), seen)
            yield from self._follow(exchange_endpoint(pattern), seen)
            return
        namespace, _, start = pattern[:-1].partition("/")
        for prefix in dict.fromkeys((pattern[:-1], *key_prefixes(namespace, start))):
            after = ""
            while names := self._shared_names(prefix, after):
                for endpoint in map(topic_endpoint, names):
                    if self._coverage.covers(endpoint):
                        yield from self._follow(endpoint, seen)
                    yield
                after = names[-1]
            yield

    def _shared_names(self, prefix: str, after: str) -> list[str]:
        return list(islice(self._catalog.shared.queue_keys(prefix, after), _NAMES_PER_LISTING))

    def _scan_memory(self) -> Steps[None]:
        """Visits the covered endpoints that no scan of a pattern lists from the shared queues."""
        catalog = self._catalog
        seen = set[Endpoint]()
        for mapping in self._mappings.all():
            if mapping.row.kind != MQTT_INBOUND_KIND:
                continue
            if mapping.exchange:
                yield from self._follow(Endpoint(mapping.namespace, mapping.exchange, True), seen)
            elif topic := catalog.topic_by_id(mapping.row.topic_id):
                yield from self._follow(topic_endpoint(topic.name), seen)
        for endpoint in self._endpoints_in_memory():
            if self._coverage.covers(endpoint):
                yield from self._follow(endpoint, seen)
            yield
        yield from self._scan_inheriting(seen)

    def _endpoints_in_memory(self) -> Iterator[Endpoint]:
        catalog = self._catalog
        yield from map(topic_endpoint, catalog.sorted_names())
        yield from (
            Endpoint(one.namespace, one.name, True) for one in [*catalog.exchanges.values()]
        )
        for namespace in catalog.routing_namespaces():
            yield from (Endpoint(namespace, name, True) for name in PREDECLARED if name)

    def _scan_inheriting(self, seen: set[Endpoint]) -> Steps[None]:
        """Visits the shared topics to which no route may lead any more."""
        after = 0
        while numbers := inheriting_numbers(self._catalog, after, _NAMES_PER_LISTING):
            for number in numbers:
                topic = self._catalog.topic(number)
                if topic is not None and topic_endpoint(topic.name) not in seen:
                    yield from self._follow(topic_endpoint(topic.name), seen)
                yield
            after = numbers[-1]

    # --- visiting endpoints ----------------------------------------------------------------------

    def _follow(self, first: Endpoint, seen: set[Endpoint]) -> Steps[None]:
        """Visits an endpoint and those behind it that are not in `seen`, and adds them to it."""
        pending = [first]
        while pending:
            endpoint = pending.pop()
            self.unrecorded[Arrival(endpoint)] = None
            self._coverage.include(endpoint)
            for following in (yield from self._visit(endpoint)):
                if following not in seen:
                    seen.add(following)
                    pending.append(following)
                yield
            yield

    def _visit(self, endpoint: Endpoint) -> Steps[list[Endpoint]]:
        """Renews the forwards of an endpoint, and returns where its messages can go next."""
        routes = yield from read_routes(self._catalog, endpoint)
        if routes.is_outdated:  # They may replace newer ones that other work has stored meanwhile.
            self._work.queue_update(endpoint)
        if self.table.replace(endpoint, routes.forwards):
            self._announce(routes.forwards)
        return routes.following

    def _announce(self, forwards: tuple[Forward, ...]) -> None:
        """Invalidates all that was derived from the earlier forwards of a source."""
        for forward in forwards:
            self.unrecorded[Arrival(forward.target, forward.routing_key)] = None
        self.changes += 1
        if any(self._may_have_readers(forward.target) for forward in forwards):
            self._catalog.access_changes += 1  # Calls that wait are reviewed.

    def _may_have_readers(self, endpoint: Endpoint) -> bool:
        if endpoint.is_exchange or self._catalog.topic_by_name(endpoint.resource):
            return True
        return self._catalog.object_by_name(QUEUE_KIND, endpoint.resource) is not None


def forwards_of(catalog: TopicCatalog) -> ForwardIndex:
    """Returns the same instance until the catalog is restored from a checkpoint."""
    index = catalog.route_index
    if not isinstance(index, ForwardIndex):
        index = ForwardIndex(catalog)
        catalog.route_index = index
        if catalog.has_denies:
            catalog.access_changes += 1
    return index
