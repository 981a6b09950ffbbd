"""Routes the dead letters that a change would cause, with the broker's router on a planned catalog.

A queue with limits may pass a dead letter on in turn, or remove its own messages to make room.
Letters are therefore followed until they reach queues that keep them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field

from node.base.rpc.call import Deadline
from node.base.work.runners import PacedWork, WorkPace
from node.delivery.dead_letters.conversion import dead_letter
from node.delivery.dead_letters.routes import RoutePlan
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE, TargetFinder
from node.messaging.policies.advice import removing_settings
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.transient.directory import TransientDirectory
from node.messaging.routing.router import ExchangeRouter, RoutedQueue
from node.store.metadata.partition_router import full_name
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription
from node.v1.policies_pb2 import ExpectedLetters
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DeathOrigin, DeathReason
from quorumq.v1.records_pb2 import Record

_LETTER_US = 100
_UNKNOWN_BYTES = 1 << 53  # more than any limit


@dataclass(slots=True)
class Forecast:
    """Describes what becomes of dead letters. The counters are by the numbers of the receiving
    subscriptions, and include only those with limits."""

    kept: int = 0  # They reach a queue, or wait for one.
    dropped: int = 0
    is_endangered: bool = False  # Some reach a queue that may not keep them.
    arrivals: Counter[int] = field(default_factory=Counter)
    arriving_bytes: Counter[int] = field(default_factory=Counter)


class PlannedRouting:
    """Implements `LetterRouter` for a planned catalog. Its methods may raise RequestRefused."""

    def __init__(self, catalog: PlannedCatalog, work: PacedWork) -> None:
        self.work = work
        self._catalog = catalog
        self._queues = QueueDirectory(catalog)
        self._router = ExchangeRouter(catalog, self._queues, TransientDirectory(catalog), work)
        self._pace = WorkPace()

    async def route_letter(
        self, namespace: str, exchange: str, keys: tuple[str, ...], record: Record
    ) -> Sequence[RoutedQueue]:
        queues = await self._router.route_letter(namespace, exchange, keys, record)
        if not queues and (exchange, record.subject) == ACTIVEMQ_ROUTE[:2]:
            return [RoutedQueue(record.subject, "")]  # The first dead letter creates it.
        return queues

    async def forecast(
        self,
        source: Subscription,
        listed: Sequence[ExpectedLetters],
        total: int,
        deadline: Deadline,
    ) -> Forecast:
        """Routes the `listed` ones of a queue's `total` dead letters. The others, and those for
        which no time is left, count as neither kept nor dropped if their fate is open."""
        forecast = Forecast()
        for letters in listed:
            if not deadline.left_s():
                break
            await self._follow(source, letters, forecast)
        unknown = total - forecast.kept - forecast.dropped
        if unknown > 0:
            for name in TargetFinder(self._catalog).targets_of(source):
                for row in self._queues_in(name):
                    self._arrive(source, row, unknown, _UNKNOWN_BYTES, forecast)
            settings = settings_with_policies(self._catalog, source)
            if settings.dead_letter_topic or self._waits(source):
                forecast.kept += unknown
        return forecast

    async def _follow(
        self, source: Subscription, letters: ExpectedLetters, forecast: Forecast
    ) -> None:
        record = Record.FromString(letters.record)
        receivers = await self._send(source, record, letters.reason)
        if receivers is None and not self._waits(source):
            forecast.dropped += letters.count
            return
        forecast.kept += letters.count
        copies = [(source, row, record) for row in receivers or ()]
        followed = set()
        for sender, row, received in copies:  # The list grows.
            may_leave = self._arrive(sender, row, letters.count, letters.body_bytes, forecast)
            if may_leave and row.number not in followed:
                followed.add(row.number)
                letter = deepcopy(received)
                receivers = await self._send(row, letter, DEATH_REASON_EXPIRED)
                copies += [(row, receiver, letter) for receiver in receivers or ()]

    def _arrive(
        self, sender: Subscription, row: Subscription, count: int, size: int, forecast: Forecast
    ) -> bool:
        """Notes dead letters for a queue, and returns whether its limits may remove them."""
        if not removing_settings(self._catalog, row, sender_waits=self._waits(sender)):
            return False
        forecast.is_endangered = True
        forecast.arrivals[row.number] += count
        forecast.arriving_bytes[row.number] += size
        return True

    async def _send(
        self, source: Subscription, record: Record, reason: DeathReason
    ) -> list[Subscription] | None:
        """Turns the record into a dead letter. Returns the replicated queues that receive it, or
        None if it has no destination of any kind."""
        await self._pace.spend(_LETTER_US)
        catalog = self._catalog
        settings = settings_with_policies(catalog, source)
        rules = settings.rules
        names = self._queues.names_of(source.subscription_id)
        if names is None or rules is None or rules.dead_letter_exchange is None:
            name = settings.dead_letter_topic
            return self._queues_in(full_name(name)) if name else None
        namespace, queue = names
        letter = dead_letter(record, queue, reason, DeathOrigin(), rules.dead_letter_routing_key)
        version = catalog.counters.machine_version
        plan = RoutePlan(catalog, namespace, rules.dead_letter_exchange, {0: letter}, version)
        await plan.resolve(self)
        reached = [one for one in plan.destinations.values() if one.bits]
        if not reached:
            return None
        return [row for one in reached if one.topic for row in self._queues_in(one.topic.name)]

    def _queues_in(self, name: str) -> list[Subscription]:
        """Every queue of a topic sees the one copy in it."""
        topic = self._catalog.topic_by_name(name)
        return self._catalog.queues_of(topic.number) if topic else []

    def _waits(self, source: Subscription) -> bool:
        version = self._catalog.counters.machine_version
        return settings_with_policies(self._catalog, source).is_at_least_once(version)
