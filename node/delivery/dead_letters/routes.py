"""Resolves the destinations of a batch of dead letters that go through an exchange.

Sets of letters are bitmaps of their indexes (transit.py).
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Protocol

from node.base.filters.records import predicate_steps
from node.base.filters.subjects import matches_subject
from node.base.records.extra_keys import ExtraKeys
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.delivery.dead_letters.targets import address_of
from node.delivery.dead_letters.transit import DestinationKey
from node.partition.offset_bits import offsets_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1.records_pb2 import Record


class ReceivingQueue(Protocol):
    """Describes a destination of a route. A queue in a node's memory has no `topic_id`."""

    @property
    def name(self) -> str: ...

    @property
    def topic_id(self) -> str: ...

    @property
    def storage_id(self) -> str: ...

    @property
    def resource(self) -> str: ...

    @property
    def subscription(self) -> str | None: ...

    @property
    def form(self) -> Hashable:
        """Selects the record that the queue stores; see `LetterForms`."""

    @property
    def redrive(self) -> ReceivingQueue | None:
        """The dead-letter queue of the SNS subscription that leads to this queue."""


class LetterForms(Protocol):
    """Builds the copies of one letter, as for a published message (messaging/routing/forms.py)."""

    def record(self, form: Any) -> Steps[bytes]: ...


class LetterCopy(NamedTuple):
    """Holds a record for the queues that take it as a published message, without an origin."""

    data: bytes
    queues: Sequence[ReceivingQueue]
    has_dedup_id: bool


class LetterRouter(Protocol):
    """Finds the queues of dead letters. Its calls may raise RequestRefused."""

    work: WorkBudget

    async def route_letter(
        self, namespace: str, exchange: str, keys: tuple[str, ...], record: Record
    ) -> Sequence[ReceivingQueue]:
        """Returns the queues of the record's route, and none if the exchange is missing."""


class Exchanges(LetterRouter, Protocol):
    """Describes the part of routing that dead letters use."""

    def letter_forms(self, data: bytes, exchange: str) -> LetterForms: ...

    async def copy_letters(
        self, namespace: str, exchange: str, copies: Sequence[LetterCopy]
    ) -> list[dict[str, RequestRefused]]:
        """Publishes the copies, and returns the refusals of each by `storage_id`."""


class RoutedLetter(NamedTuple):
    """Holds a record whose subject is its routing key, and the queues that must not receive it."""

    record: Record
    skipped: frozenset[str]
    has_expired: bool
    extra_keys: ExtraKeys | None = None


@dataclass(slots=True)
class Destination:
    """The letters that go to one topic or queue."""

    queue: ReceivingQueue | None
    topic: Topic | None  # None if the queue takes the letters as published messages
    bits: int = 0
    # Letters can reach a queue by different bindings, so these divide `bits` further.
    forms: dict[Hashable, int] = field(default_factory=dict)  # The others are stored unchanged.
    redrives: dict[ReceivingQueue, int] = field(default_factory=dict)  # for letters that it refuses
    subscription: Subscription | None = None  # of `queue`, when the plan was resolved
    inherited: int = 0  # letters that were owed to a deleted queue of the same topic (owed.py)


@dataclass(slots=True)
class RoutePlan:
    """Describes where one attempt sends `letters`, which are keyed by their indexes (transit.py).

    `resolve` fills in `destinations` and the three sets of letters after it.

    `uses_publisher` is for letters that an earlier release left in transit. They go to replicated
    queues as published messages, so that their dedup ids match those of the earlier attempts.
    """

    catalog: TopicCatalog
    namespace: str
    exchange: str
    letters: Mapping[int, RoutedLetter]
    must_arrive: bool = False
    uses_publisher: bool = False
    destinations: dict[DestinationKey, Destination] = field(default_factory=dict)
    bits: int = 0  # all letters
    routed: int = 0  # those that reach any queue, even one whose filter excludes them
    retried: int = 0  # those that go only to delay queues
    off_route: int = 0  # those that wait for a queue which has left their route (owed.py)

    async def resolve(self, exchanges: LetterRouter) -> None:
        """Fills in the destinations. Raises RequestRefused."""
        # Most letters get the same cached list of queues. They are grouped by its `id`, so that it
        # is examined only once. `routes` keeps each list alive, so that no id is reused.
        routes: dict[int, Sequence[ReceivingQueue]] = {}
        bits_by_route: dict[tuple[int, frozenset[str]], int] = {}
        for letter_index, letter in self.letters.items():
            extra_keys = (
                letter.extra_keys.opened(self.catalog.cluster_id) if letter.extra_keys else ()
            )
            keys = letter.record.subject, *extra_keys
            queues = await exchanges.route_letter(
                self.namespace, self.exchange, keys, letter.record
            )
            routes[id(queues)] = queues
            route_key = id(queues), letter.skipped
            bits_by_route[route_key] = bits_by_route.get(route_key, 0) | (1 << letter_index)
        for (route_id, skipped), bits in bits_by_route.items():
            self.bits |= bits
            await exchanges.work.run(self._add_route(routes[route_id], skipped, bits))

    def redriven(self, key: DestinationKey, bits: int) -> Steps[RoutePlan]:
        """Returns the plan for letters that a destination has refused. It takes those of SNS
        subscriptions to their dead-letter queues."""
        plan = RoutePlan(self.catalog, self.namespace, self.exchange, self.letters)
        for queue, queue_bits in self.destinations[key].redrives.items():
            bits_by_skipped: dict[frozenset[str], int] = {}
            for letter_index in offsets_of(0, bits & queue_bits):
                skipped = self.letters[letter_index].skipped
                bits_by_skipped[skipped] = bits_by_skipped.get(skipped, 0) | (1 << letter_index)
            for skipped, letters in bits_by_skipped.items():
                yield from plan._add_route([queue], skipped, letters)
        return plan

    def addressed(self, key: DestinationKey, bits: int) -> RoutePlan:
        """Returns the plan for copies that only the destination's queue receives."""
        destination = self.destinations[key]
        assert destination.subscription is not None, "the copies need an addressee"
        addressed_key = DestinationKey(key.storage_id, destination.subscription.subscription_id)
        plan = RoutePlan(self.catalog, self.namespace, self.exchange, self.letters)
        plan.destinations[addressed_key] = replace(destination, bits=bits)
        return plan

    def _add_route(
        self, queues: Sequence[ReceivingQueue], skipped: frozenset[str], bits: int
    ) -> Steps[None]:
        """Adds the queues as destinations of the letters in `bits`."""
        catalog = self.catalog
        # A copy in the topic of a skipped queue would reach that queue too, so it gets an
        # addressee: the only subscription that may receive it.
        skipped_topics = {address_of(catalog, self.namespace, name).topic for name in skipped}
        yield
        delay_queues = 0
        for queue in queues:
            yield
            if queue.name in skipped:
                continue
            is_in_memory = not queue.topic_id
            if is_in_memory:
                self.routed |= bits
                self._add(queue, None, bits)
                continue
            if (topic := catalog.topic_by_id(queue.topic_id)) is None:
                raise destination_deleted()
            subscription = catalog.subscription_by_name(topic.number, queue.subscription or "")
            addressee = ""
            if topic.name in skipped_topics:
                if subscription is None:
                    continue  # The copy cannot be addressed.
                addressee = subscription.subscription_id
            accepted = bits
            if subscription is not None and not subscription.is_placeholder:
                settings = settings_with_policies(catalog, subscription)
                if settings.delay_ms is not None:
                    delay_queues += 1
                accepted = yield from self._matching(settings, bits)
            self.routed |= bits
            is_published = not addressee and self._is_published(topic)
            self._add(queue, None if is_published else topic, accepted, addressee, subscription)
        if delay_queues == len(queues):
            self.retried |= bits

    def _add(
        self,
        queue: ReceivingQueue,
        topic: Topic | None,
        bits: int,
        addressee: str = "",
        subscription: Subscription | None = None,
    ) -> None:
        key = DestinationKey(queue.storage_id, addressee)
        first_of_topic = Destination(queue, topic, subscription=subscription)
        destination = self.destinations.setdefault(key, first_of_topic)
        # Queues in one topic share a copy. A route lists those without a delay first.
        added = bits & ~destination.bits
        destination.bits |= added
        form = queue.form
        destination.forms[form] = destination.forms.get(form, 0) | added
        if (redrive := queue.redrive) is not None:
            destination.redrives[redrive] = destination.redrives.get(redrive, 0) | added

    def _matching(self, settings: QueueSettings, bits: int) -> Steps[int]:
        """Returns the letters that a queue's filters accept."""
        pattern = settings.subject_filter
        if not (pattern or settings.filter or settings.selector):
            return bits
        matching = 0
        for letter_index in offsets_of(0, bits):
            record = self.letters[letter_index].record
            yield
            if pattern and not matches_subject(pattern, record.subject):
                continue
            if (yield from predicate_steps(settings.filter, settings.selector, record)):
                matching |= 1 << letter_index
        return matching

    def _is_published(self, topic: Topic) -> bool:
        """Returns whether the letters go to this topic as published messages, as in earlier
        releases. The topic must deduplicate them and accept them all."""
        if not self.uses_publisher:
            return False
        settings = settings_of(topic)
        has_keys = all(letter.record.HasField("key") for letter in self.letters.values())
        accepts_all = has_keys or not settings.compaction  # A compacted topic requires keys.
        return settings.machine.dedup_window_count > 0 and accepts_all


def destination_deleted() -> RequestRefused:
    """Asks for another attempt, since another queue may have taken the destination's place."""
    return RequestRefused("OPERATION_CONFLICT", "a destination was deleted", retriable=True)
