"""Routes the dead letters that a change would cause, with the broker's router on a planned catalog.

A queue with limits may pass a dead letter on in turn, or remove its own messages to make room.
Letters are therefore followed until they reach queues that keep them. A letter counts as kept only
if nothing on its way is unevaluated (destinations.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cache, partial

from node.base.rpc.call import Deadline
from node.base.work.budget import WorkBudget
from node.base.work.pace import pause_if_due
from node.delivery.dead_letters.conversion import dead_letter
from node.delivery.dead_letters.routes import RoutePlan
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE, TargetFinder
from node.messaging.policies.advice import removing_settings
from node.messaging.policies.destinations import (
    backlog_lifetime_ms,
    unevaluated_in_activemq_dlq,
    unevaluated_settings,
)
from node.messaging.policies.route_changes import Route, dead_letter_route
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.transient.directory import TransientDirectory
from node.messaging.routing.router import ExchangeRouter, RoutedQueue
from node.store.metadata.partition_router import full_name
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import STREAM_PLACEHOLDER, Subscription, Topic
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from node.v1.policies_pb2 import ExpectedLetters
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DeathOrigin, DeathReason
from quorumq.v1.records_pb2 import Record

_UNKNOWN_BYTES = 1 << 53  # more than any limit
_ADDED_BYTES_MAX = 1_024  # for the headers and the framing of a stored dead letter
_IN_MEMORY = "an exclusive or temporary queue"
_NEW_ACTIVEMQ_DLQ = RoutedQueue(DEAD_LETTER_QUEUE, "")  # The first dead letter creates it.


@dataclass(slots=True)
class Forecast:
    """Describes what becomes of dead letters. Any not kept or dropped may be lost."""

    kept: int = 0  # They reach a queue, or wait for one.
    dropped: int = 0
    unevaluated: set[str] = field(default_factory=set)  # of the destinations that they reach
    # These two are by the numbers of the receiving subscriptions that have limits.
    arrivals: Counter[int] = field(default_factory=Counter)
    arriving_bytes: Counter[int] = field(default_factory=Counter)
    # Those of the `arrivals` that their queue would delete to make room, and not pass on.
    last_arrivals: Counter[int] = field(default_factory=Counter)
    stored_bytes: Counter[int] = field(default_factory=Counter)  # by the numbers of topics

    def add_arrivals(self, other: Forecast) -> None:
        self.arrivals.update(other.arrivals)
        self.arriving_bytes.update(other.arriving_bytes)
        self.last_arrivals.update(other.last_arrivals)
        self.stored_bytes.update(other.stored_bytes)


@dataclass(slots=True)
class _Receivers:
    """Describes the destinations of a dead letter."""

    lifetime_ms: float  # that the message had in its source
    topics: set[int] = field(default_factory=set)
    unevaluated: set[str] = field(default_factory=set)


class PlannedRouting:
    """Implements `LetterRouter` for a planned catalog. Its methods may raise RequestRefused."""

    def __init__(self, catalog: PlannedCatalog, work: WorkBudget) -> None:
        self.work = work
        self._catalog = catalog
        self._queues = QueueDirectory(catalog)
        self._transient = TransientDirectory(catalog)
        self._router = ExchangeRouter(catalog, self._queues, self._transient, work)
        self._unevaluated = cache(partial(unevaluated_settings, catalog))

    async def route_letter(
        self, namespace: str, exchange: str, keys: tuple[str, ...], record: Record
    ) -> Sequence[RoutedQueue]:
        queues = await self._router.route_letter(namespace, exchange, keys, record)
        if not queues and (exchange, record.subject) == ACTIVEMQ_ROUTE[:2]:
            return [_NEW_ACTIVEMQ_DLQ]
        return queues

    async def forecast(
        self,
        source: Subscription,
        listed: Sequence[ExpectedLetters],
        total: int,
        deadline: Deadline,
    ) -> Forecast:
        """Routes the `listed` ones of a queue's `total` dead letters. The others, and those for
        which no time is left, count as kept only if every route keeps them."""
        forecast = Forecast()
        unread = total
        for letters in listed:
            if not deadline.left_s():
                break
            await self._follow(source, letters, forecast)
            unread -= letters.count
        if unread > 0:
            await self._assume_every_route(source, unread, forecast, {source.number})
        return forecast

    async def _follow(
        self, source: Subscription, letters: ExpectedLetters, forecast: Forecast
    ) -> None:
        record = Record.FromString(letters.record)
        if (first := await self._send(source, record, letters.reason)) is None:
            forecast.dropped += letters.count
            return
        stored_bytes = letters.body_bytes + letters.count * (record.ByteSize() + _ADDED_BYTES_MAX)
        unevaluated = set[str]()
        copies = [(source, first, record)]
        followed = set()
        for sender, receivers, received in copies:  # The list grows.
            unevaluated |= receivers.unevaluated
            forecast.stored_bytes.update(dict.fromkeys(receivers.topics, stored_bytes))
            for row in self._queues_in(receivers):
                may_leave = self._arrive(sender, row, letters.count, letters.body_bytes, forecast)
                if may_leave and row.number not in followed:
                    followed.add(row.number)
                    letter = deepcopy(received)
                    if following := await self._send(row, letter, DEATH_REASON_EXPIRED):
                        copies.append((row, following, letter))
                    else:
                        forecast.last_arrivals[row.number] += letters.count
        forecast.unevaluated |= unevaluated
        if not unevaluated:
            forecast.kept += letters.count

    async def _assume_every_route(
        self, source: Subscription, count: int, forecast: Forecast, followed: set[int]
    ) -> None:
        """Sends dead letters of unknown keys and sizes to all of the queue's destinations."""
        catalog = self._catalog
        route, receivers = await self._route_of(source)
        is_stored = bool(route.topic)
        if route.exchange is not None and (names := self._queues.names_of(source.subscription_id)):
            # Without a fixed key, the default exchange can lead to any queue.
            is_stored = self._waits(source) and any(route)
            for address in TargetFinder(catalog).queues_behind(names[0], route.exchange, route.key):
                if topic := catalog.topic_by_name(address.topic):
                    await self._add_topic(receivers, topic, is_accepted=False)
                elif self._transient.get(address.topic):
                    receivers.unevaluated.add(_IN_MEMORY)
        forecast.stored_bytes.update(dict.fromkeys(receivers.topics, _UNKNOWN_BYTES))
        for row in self._queues_in(receivers):
            if self._arrive(source, row, count, _UNKNOWN_BYTES, forecast):
                forecast.last_arrivals[row.number] += count
                if row.number not in followed:  # It may pass them on to make room.
                    followed.add(row.number)
                    passed_on = Forecast()
                    await self._assume_every_route(row, count, passed_on, followed)
                    forecast.add_arrivals(passed_on)
        forecast.unevaluated |= receivers.unevaluated
        if is_stored and not receivers.unevaluated:
            forecast.kept += count

    def _arrive(
        self, sender: Subscription, row: Subscription, count: int, size: int, forecast: Forecast
    ) -> bool:
        """Notes dead letters for a queue, and returns whether its limits may remove them."""
        if not removing_settings(self._catalog, row, sender_waits=self._waits(sender)):
            return False
        forecast.arrivals[row.number] += count
        forecast.arriving_bytes[row.number] += size
        return True

    async def _send(
        self, source: Subscription, record: Record, reason: DeathReason
    ) -> _Receivers | None:
        """Turns the record into a dead letter. Returns its receivers, which are empty if it waits
        for one, or None if it is dropped."""
        await pause_if_due()
        catalog = self._catalog
        route, receivers = await self._route_of(source)
        if route.exchange is None or not (names := self._queues.names_of(source.subscription_id)):
            return receivers if route.topic else None
        namespace, queue = names
        name = settings_with_policies(catalog, source).former_name or queue
        letter = dead_letter(record, name, reason, DeathOrigin(), route.key)
        plan = RoutePlan(catalog, namespace, route.exchange, {0: letter})
        await plan.resolve(self)
        reached = [one for one in plan.destinations.values() if one.bits]
        for destination, topic in ((one.queue, one.topic) for one in reached):
            if destination and topic:
                is_accepted = destination.subscription != STREAM_PLACEHOLDER
                await self._add_topic(receivers, topic, is_accepted=is_accepted)
            elif destination is _NEW_ACTIVEMQ_DLQ:
                receivers.unevaluated |= unevaluated_in_activemq_dlq(catalog, namespace)
            else:
                receivers.unevaluated.add(_IN_MEMORY)
        # A letter that only filters exclude has a route, and does not wait for another.
        return receivers if reached or (self._waits(source) and not plan.routed) else None

    async def _route_of(self, source: Subscription) -> tuple[Route, _Receivers]:
        """Also returns the receivers, if the route is a dead-letter topic."""
        route = dead_letter_route(settings_with_policies(self._catalog, source))
        receivers = _Receivers(backlog_lifetime_ms(self._catalog, source))
        if route.topic and (topic := self._catalog.topic_by_name(full_name(route.topic))):
            await self._add_topic(receivers, topic, is_accepted=False)
        return route, receivers

    async def _add_topic(self, receivers: _Receivers, topic: Topic, *, is_accepted: bool) -> None:
        await pause_if_due()
        receivers.topics.add(topic.number)
        receivers.unevaluated |= self._unevaluated(topic, is_accepted, receivers.lifetime_ms)

    def _queues_in(self, receivers: _Receivers) -> list[Subscription]:
        """Every queue of a topic sees the one copy in it."""
        return [row for topic in sorted(receivers.topics) for row in self._catalog.queues_of(topic)]

    def _waits(self, source: Subscription) -> bool:
        """Returns whether a queue keeps the dead letters that have no route, or a full target."""
        settings = settings_with_policies(self._catalog, source)
        return settings.is_at_least_once or not settings.drops_dead_letters
