"""Indexes dead-letter targets and alternate exchanges by their destinations, for RoutedDenies.

RoutedDenies searches backwards from a destination, but the catalog has these *forwards* only by
source, and shared queues are on disk. Each node therefore keeps this index. It covers the resources
that deny entries name and those downstream of them, and visits no other shared queue. Destinations
are stored by name, so they need not exist yet.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from node.api.auth.deny_rules import (
    FORWARDING_BINDINGS_MAX,
    DenyRules,
    spellings,
    stored_names,
    unreadable_patterns,
)
from node.base.rpc.errors import ignoring
from node.base.work.steps import Steps
from node.delivery.dead_letters.targets import address_of
from node.messaging.queues.transient.directory import TransientDirectory
from node.messaging.routing.router import resource_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import former_names, is_inert
from node.store.metadata.denied_sources import inheriting_numbers
from node.store.metadata.listing import key_prefixes
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, QUEUE_KIND, StoredObject
from node.store.metadata.objects.mqtt_mappings import MappingDirectory
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS
from node.store.metadata.policies.queues import exclusive_config, settings_with_policies
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.routing.model import PREDECLARED, StoredBinding, StoredExchange
from node.store.metadata.security.model import StoredAcl
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE, NAME_BYTES_MAX, full_name, unescape
from node.v1.transient_pb2 import TransientQueueDefinition

_STEPS_PER_TURN = 250  # A count, so that an ordinary change always takes only one turn.
_ENDED = object()
_NAMES_PER_LISTING = 256
_POLICY_FIELDS = (*DEAD_LETTER_FIELDS, "alternate_exchange")
# The names of two scans. Every other scan is named by its deny pattern.
_ENTRIES = "entries"
_IN_MEMORY = "in memory"


class Endpoint(NamedTuple):
    """Names a topic or queue as it is stored, or an exchange as clients know it."""

    namespace: str
    name: str
    is_exchange: bool = False

    @property
    def resource(self) -> str:
        if self.is_exchange:
            return resource_of(self.namespace, self.name)
        return f"{self.namespace}/{self.name}"


class Forward(NamedTuple):
    """Describes where a queue sends its dead letters, or an exchange what it cannot route."""

    source: Endpoint
    target: Endpoint
    routing_key: str | None = None  # Without one, messages keep their own.
    subscription: str | None = None
    alias: str = ""  # the key of the source queue


class Arrival(NamedTuple):
    """Names an endpoint that receives messages, and their routing key if they all have the same."""

    endpoint: Endpoint
    routing_key: str | None = None


def topic_endpoint(resource: str) -> Endpoint:
    namespace, _, name = resource.partition("/")
    return Endpoint(namespace, name)


def exchange_endpoint(resource: str) -> Endpoint:
    namespace, _, name = resource.partition("/")
    return Endpoint(namespace, unescape(name) or name, True)


class ForwardIndex:
    """Maps each endpoint to the forwards that lead to it, and keeps that up to date in short turns.

    An endpoint is *covered* if a deny pattern names it, if it is a copy or has denied sources, or
    if it was *reached* by a route from a covered one.

    Two kinds of work visit covered endpoints. An *update* follows one changed catalog row. A *scan*
    visits all endpoints of one pattern, or all others, after a new deny entry or policy. Until the
    first scans after a start have ended, the index is incomplete and `is_loading` is true.

    `changes` rises whenever an answer may have changed. `unrecorded` collects the endpoints that
    may have new denied sources, for the SourceRecorder.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        self.changes = 0
        self.entry_changes = 0  # counts the changes of deny entries
        self.unrecorded: dict[Arrival, None] = {}
        # The denied sources of exclusive queues, which have no topic, by their objects' numbers.
        self.exclusive_sources: dict[int, tuple[str, ...]] = {}
        # Until the node serves calls, an added entry may be an old one replayed from the log.
        self.is_serving = False
        self._catalog = catalog
        self._mappings = MappingDirectory(catalog)
        self._policies = policies_of(catalog)
        self._version = -1  # of the catalog at the last `refresh`
        self._patterns: dict[str, None] = {}  # the names and prefixes on which `consume` is denied
        self._prefix_lengths: set[int] = set()  # of the patterns that end in `*`
        self._reached: set[Endpoint] = set()
        self._by_source: dict[Endpoint, tuple[Forward, ...]] = {}
        self._by_target: dict[Endpoint, dict[str | None, dict[Forward, None]]] = {}
        self._changed: OrderedDict[Endpoint | StoredBinding, None] = OrderedDict()  # to update
        self._update: Steps[None] | None = None  # the update in progress
        self._scans: OrderedDict[str, Steps[None]] = OrderedDict()
        self._first_scans: set[str] = set()
        self._new_targets: set[Endpoint] = set()  # of the policies that scans are still applying
        if catalog.has_denies:
            self._start(_ENTRIES, self._scan_entries(), is_first=True)

    def leading_to(self, target: Endpoint) -> Mapping[str | None, Iterable[Forward]]:
        """Returns the forwards by their routing keys."""
        return self._by_target.get(target, {})

    def leaving(self, source: Endpoint) -> Iterable[Forward]:
        return self._by_source.get(source, ())

    def denied_sources(self, resource: str) -> tuple[str, ...]:
        """Returns what is recorded for a topic or an exclusive queue."""
        topic = self._catalog.topic_by_name(resource)
        sources = topic.denied_sources if topic else ()
        if self.exclusive_sources and (row := self._catalog.object_by_name(QUEUE_KIND, resource)):
            sources += self.exclusive_sources.get(row.number, ())
        return sources

    def is_loading(self, rules: DenyRules) -> bool:
        """Returns whether the node has yet to follow these entries after its start."""
        scans = self._first_scans
        return bool(scans) and not scans.isdisjoint((_ENTRIES, _IN_MEMORY, *rules.unreadable))

    def may_lack_sources(self, rules: DenyRules, target: Endpoint) -> bool:
        """Returns whether a new policy forwards to the target, and its scan has not ended."""
        if target not in self._new_targets:
            return False
        return any(name in self._scans for name in (_IN_MEMORY, *rules.unreadable))

    @property
    def has_work(self) -> bool:
        if self._scans or self._changed or self._update:
            return True
        return bool(self._patterns) and self._policies is not policies_of(self._catalog)

    def note(self, row: object) -> None:
        """Queues the work for a row that a catalog command is about to store or drop."""
        if isinstance(row, StoredAcl):
            self.entry_changes += row.rule.is_deny
            if row.rule not in self._catalog.acls:
                self._add_entry(row, is_first=not self.is_serving)
        elif not self._patterns:
            return
        elif isinstance(row, StoredBinding):
            self._changed[row] = None
            if row.queue_key:
                self._changed[destination_of(row)] = None
        elif isinstance(row, StoredExchange):
            self._changed[Endpoint(row.namespace, row.name, True)] = None
        elif isinstance(row, Topic):
            self._note_topics(row, self._catalog.topic(row.number))
        elif isinstance(row, Subscription):
            self._note_topics(self._catalog.topic(row.topic))
        elif isinstance(row, StoredObject) and row.kind == QUEUE_KIND:
            if row.number in self.exclusive_sources and row == self._catalog.objects.get(
                (row.kind, row.name)
            ):
                del self.exclusive_sources[row.number]  # The row is being dropped.
            self._changed[topic_endpoint(row.name)] = None
            self._note_topics(self._catalog.topic_by_id(row.topic_id))
        elif isinstance(row, StoredObject) and row.kind == MQTT_INBOUND_KIND:
            self._start(_IN_MEMORY, self._scan_memory())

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
                self._step_of_update()
                self._step_of_scan()
        except Exception:
            self._catalog.route_index = None  # A scan cannot continue after an error.
            raise

    def _step_of_update(self) -> None:
        if self._update is None and self._changed:
            oldest, _ = self._changed.popitem(last=False)
            self._update = self._follow_change(oldest)
        if self._update is not None and next(self._update, _ENDED) is _ENDED:
            self._update = None

    def _step_of_scan(self) -> None:
        """Scans alternate, so that a long one does not hold up the other principals."""
        if not self._scans:
            return
        name, scan = next(iter(self._scans.items()))
        self._scans.move_to_end(name)
        if next(scan, _ENDED) is _ENDED:
            del self._scans[name]
            self._first_scans.discard(name)
            self.changes += 1
            if not self._scans:
                self._new_targets.clear()

    def _start(self, name: str, scan: Steps[None], *, is_first: bool = False) -> None:
        self._scans[name] = scan
        if is_first:
            self._first_scans.add(name)

    def _note_topics(self, *topics: Topic | None) -> None:
        for topic in filter(None, topics):
            self._changed[topic_endpoint(topic.name)] = None

    def _add_entry(self, row: StoredAcl, *, is_first: bool) -> None:
        if not row.rule.is_deny:
            return
        for pattern in unreadable_patterns([row.rule]):
            # A known pattern is scanned again, as only existing entries become denied sources.
            self._patterns[pattern] = None
            if pattern.endswith("*"):
                self._prefix_lengths.add(len(pattern) - 1)
            self._start(pattern, self._scan_pattern(pattern), is_first=is_first)
            self._start(_IN_MEMORY, self._scan_memory(), is_first=is_first)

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
                given = policy.settings
                key = given.dead_letter_routing_key
                targets = self._targets(policy.namespace, given.dead_letter_exchange, key)
                targets += self._targets(policy.namespace, given.alternate_exchange, None)
                self._new_targets.update(targets)
        self._start(_IN_MEMORY, self._scan_memory())
        for pattern in self._patterns:
            self._start(pattern, self._scan_pattern(pattern))

    def _scan_entries(self) -> Steps[None]:
        for row in list(self._catalog.acls.values()):
            self._add_entry(row, is_first=True)
            yield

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
            if self._is_covered(endpoint):
                yield from self._follow(endpoint, seen)
            yield
        yield from self._scan_inheriting(seen)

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

    def _endpoints_in_memory(self) -> Iterator[Endpoint]:
        catalog = self._catalog
        yield from map(topic_endpoint, catalog.sorted_names())
        yield from (
            Endpoint(one.namespace, one.name, True) for one in [*catalog.exchanges.values()]
        )
        for namespace in catalog.routing_namespaces():
            yield from (Endpoint(namespace, name, True) for name in PREDECLARED if name)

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
                    if self._is_covered(endpoint):
                        yield from self._follow(endpoint, seen)
                    yield
                after = names[-1]
            yield

    def _shared_names(self, prefix: str, after: str) -> list[str]:
        return list(islice(self._catalog.shared.queue_keys(prefix, after), _NAMES_PER_LISTING))

    def _follow_change(self, changed: Endpoint | StoredBinding) -> Steps[None]:
        """Runs one update. It skips the endpoints reached earlier, which get their own updates."""
        if isinstance(changed, Endpoint):
            if self._is_covered(changed):
                yield from self._follow(changed, self._reached)
        elif self._is_covered(Endpoint(changed.namespace, changed.source, True)):
            yield from self._follow(destination_of(changed), self._reached)
            if changed.queue_key and not self._catalog.objects.get((QUEUE_KIND, changed.queue_key)):
                self._forget(destination_of(changed))

    def _forget(self, queue: Endpoint) -> None:
        """Frees the memory of a deleted queue, since clients keep binding new temporary ones."""
        if self._catalog.bindings_to_queue(queue.resource):
            return  # An SNS subscription will feed the next queue of this name.
        if queue not in self._by_target and not self._catalog.topic_by_name(queue.resource):
            self._reached.discard(queue)

    def _is_covered(self, endpoint: Endpoint) -> bool:
        if endpoint in self._reached or endpoint in self._by_source:
            return True
        topic = None if endpoint.is_exchange else self._catalog.topic_by_name(endpoint.resource)
        if topic is not None and former_names(topic.name, topic.former_names):
            return True
        if not endpoint.is_exchange and self.denied_sources(endpoint.resource):
            return True
        return self._is_denied(endpoint.resource)

    def _is_denied(self, resource: str) -> bool:
        return any(
            pattern in self._patterns
            for name in spellings(resource)
            for pattern in (name, *(name[:length] + "*" for length in self._prefix_lengths))
        )

    def _follow(self, first: Endpoint, seen: set[Endpoint]) -> Steps[None]:
        """Indexes an endpoint, and those behind it that are not in `seen`."""
        pending = [first]
        while pending:
            endpoint = pending.pop()
            self.unrecorded[Arrival(endpoint)] = None
            if not self._is_denied(endpoint.resource):
                self._reached.add(endpoint)
            for following in (yield from self._visit(endpoint)):
                if following not in seen:
                    seen.add(following)
                    pending.append(following)
                yield
            yield

    def _visit(self, endpoint: Endpoint) -> Steps[Iterable[Endpoint]]:
        """Renews the forwards of an endpoint, and returns where its messages can go next."""
        catalog = self._catalog
        forwards = list[Forward]()
        following = list[Endpoint]()
        if endpoint.is_exchange:
            exchange = catalog.exchange(endpoint.namespace, endpoint.name)
            for name in alternates_of(catalog, exchange) if exchange else ():
                forwards += (
                    Forward(endpoint, to) for to in self._targets(endpoint.namespace, name, None)
                )
            bindings = catalog.bindings_from(endpoint.namespace, endpoint.name)
            following += map(destination_of, bindings.values())
        else:
            queue = catalog.object_by_name(QUEUE_KIND, endpoint.resource)
            stored_in = catalog.topic_by_id(queue.topic_id) if queue else None
            if stored_in is not None and stored_in.name != endpoint.resource:
                following.append(topic_endpoint(stored_in.name))
            if queue is not None and not queue.topic_id:
                forwards += self._exclusive_dead_letters(endpoint, queue)
            rows = self._queues(endpoint)
            for row in rows:
                forwards += self._dead_letters(endpoint, row)
                yield
            if rows != self._queues(endpoint):  # This result may replace a newer one.
                self._changed[endpoint] = None
        self._store(endpoint, tuple(forwards))
        return following + [one.target for one in forwards]

    def _queues(self, endpoint: Endpoint) -> list[Subscription]:
        topic = self._catalog.topic_by_name(endpoint.resource)
        return [] if topic is None or is_inert(topic) else self._catalog.queues_of(topic.number)

    def _dead_letters(self, source: Endpoint, row: Subscription) -> list[Forward]:
        settings = settings_with_policies(self._catalog, row)
        targets = []
        key = None
        if settings.dead_letter_topic:
            with ignoring("BAD_NAME"):  # Only a restore can store an unchecked name.
                targets.append(topic_endpoint(full_name(settings.dead_letter_topic)))
        if settings.rules is not None and settings.rules.dead_letter_exchange is not None:
            key = settings.rules.dead_letter_routing_key
            targets += self._targets(source.namespace, settings.rules.dead_letter_exchange, key)
            if not settings.rules.dead_letter_exchange and key is None:
                # Each letter goes to the queue that is named like the key with which it came.
                bindings = self._catalog.bindings_to(row).values()
                for binding in islice(bindings, FORWARDING_BINDINGS_MAX):
                    targets += self._targets(source.namespace, "", binding.routing_key)
        if not settings.keeps_dead_letters:  # A JMS or STOMP consumer may reject its messages.
            targets += self._targets(source.namespace, "", DEAD_LETTER_QUEUE)
        queue = self._catalog.queue_object_of(row.subscription_id) if targets else None
        return [Forward(source, to, key, row.name, queue.name if queue else "") for to in targets]

    def _exclusive_dead_letters(self, source: Endpoint, row: StoredObject) -> list[Forward]:
        queue = TransientDirectory(self._catalog).get(row.name)
        if queue is None or not queue.token:  # A restore has stored an invalid definition.
            return []
        declared = TransientQueueDefinition.FromString(row.value).config
        matched = self._policies.matching(queue.subject(self._catalog, declared))
        config, _ = exclusive_config(declared, matched)
        key = config.dead_letter_routing_key if config.HasField("dead_letter_routing_key") else None
        targets = self._targets(source.namespace, config.dead_letter_exchange, key)
        return [Forward(source, to, key) for to in targets]

    def _targets(self, namespace: str, exchange: str, key: str | None) -> list[Endpoint]:
        """Without a key, the default exchange is skipped, because it would lead to all queues."""
        if len((exchange or key or "").encode()) > NAME_BYTES_MAX:  # Only a restore can store that.
            return []
        if exchange:
            return [Endpoint(namespace, exchange, True)]
        if not key:
            return []
        names = resource_of(namespace, key), address_of(self._catalog, namespace, key).topic
        return [topic_endpoint(name) for name in dict.fromkeys(names) if name]

    def _store(self, source: Endpoint, forwards: tuple[Forward, ...]) -> None:
        if forwards == self._by_source.get(source, ()):
            return
        for forward in dict.fromkeys(self._by_source.pop(source, ())):
            by_key = self._by_target[forward.target]
            del by_key[forward.routing_key][forward]
            if not by_key[forward.routing_key]:
                del by_key[forward.routing_key]
            if not by_key:
                del self._by_target[forward.target]
        for forward in forwards:
            self.unrecorded[Arrival(forward.target, forward.routing_key)] = None
            self._by_target.setdefault(forward.target, {}).setdefault(forward.routing_key, {})[
                forward
            ] = None
        if forwards:
            self._by_source[source] = forwards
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


def destination_of(binding: StoredBinding) -> Endpoint:
    if binding.queue_key:
        return topic_endpoint(binding.queue_key)
    return Endpoint(binding.namespace, binding.destination, True)
