"""Decides which topics the statistics report as holding dead letters."""

from __future__ import annotations

from collections import Counter

from node.base.work.runners import BACKGROUND_PAUSE_S, WorkPace
from node.delivery.dead_letters.targets import TargetFinder
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription, SubscriptionKind
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from quorumq.v1 import admin_pb2 as pb


class DeadLetterCensus:
    """Serves one sample. Call `add_source` for every subscription before `classify`.

    An exchange may route to ordinary work queues. A target therefore counts no more dead letters
    than its sources have given up, and expiry in a queue without consumers is a delay, no failure.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._finder = TargetFinder(catalog)
        self._pace = WorkPace(BACKGROUND_PAUSE_S)
        self._named: set[str] = set()
        self._delay_queues: set[str] = set()
        # Both have the letters ever given up for a target: by failure, and after a delay.
        self._failed: Counter[str] = Counter()
        self._delayed: Counter[str] = Counter()

    async def add_source(self, row: Subscription, figures: pb.SubscriptionStatistics) -> None:
        if row.kind is not SubscriptionKind.QUEUE:
            return
        settings, targets = settings_with_policies(self._catalog, row), self._finder.targets_of(row)
        if settings.rules is None or settings.rules.dead_letter_exchange is None:
            self._named.update(targets)
            return
        delayed = 0 if figures.consumers else min(figures.expired_records, figures.given_up_records)
        failed = figures.given_up_records - delayed
        is_delaying = not figures.consumers and (delayed > 0 or settings.delay_ms is not None)
        if is_delaying and not failed:
            self._delay_queues.add(figures.topic)
        for name in targets:
            self._delayed[name] += delayed
            if failed or not is_delaying:
                self._failed[name] += failed
        await self._pace.spend(len(targets))

    def classify(self, topic: pb.TopicStatistics) -> None:
        """Sets the topic's flags, and reduces `dead_letter_records` from its unsettled records."""
        name = topic.name
        # The sources of ActiveMQ's queue may be temporary, or deleted long before their letters.
        if name in self._named or name.endswith(f"/{DEAD_LETTER_QUEUE}"):
            topic.is_dead_letter_topic = True
            return
        topic.is_dead_letter_topic = name in self._failed and name not in self._delay_queues
        topic.is_delay_target = name in self._delayed and not topic.is_dead_letter_topic
        given_up = self._failed[name] + self._delayed[name] * topic.is_delay_target
        topic.dead_letter_records = min(topic.dead_letter_records, given_up)
