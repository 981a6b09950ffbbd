"""Lists topics for previews and protection, and lets other work run in between."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import islice

from node.base.work.pace import paced, pause_if_due
from node.delivery.dead_letters.targets import senders_in
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.listing import scan_names
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.protection import records_protection
from node.store.metadata.survey import surveyed_topics
from node.store.metadata.topics.model import Topic

_PAGE_TOPICS = 250


async def shared_pages(catalog: TopicCatalog, namespace: str) -> AsyncIterator[list[Topic]]:
    after = ""
    while names := list(islice(catalog.shared.names(f"{namespace}/", after), _PAGE_TOPICS)):
        after = names[-1]
        yield [topic async for topic in paced(map(catalog.topic_by_name, names)) if topic]


async def all_topics(catalog: TopicCatalog, namespace: str) -> AsyncIterator[Topic]:
    async for name in scan_names(catalog, f"{namespace}/"):
        await pause_if_due()
        if topic := catalog.topic_by_name(name):
            yield topic


class ProtectedSenders:
    """Remembers the protected topics that have a dead-letter target, so that a declaration
    need not search for them. Call `note` with each shared topic that changes."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._numbers = set[int]()
        self._scanned_changes = (-1, -1)  # of the policies, and of the dedicated topics

    def note(self, topic: Topic) -> None:
        catalog = self._catalog
        rows = senders_in(catalog, topic) if records_protection(catalog, topic) else []
        self._numbers.discard(topic.number)
        if any(settings_with_policies(catalog, row).keeps_dead_letters for row in rows):
            self._numbers.add(topic.number)

    async def listed(self) -> list[Topic]:
        catalog = self._catalog
        changes = catalog.policy_changes, catalog.topic_changes + catalog.subscription_changes
        if changes != self._scanned_changes:
            has_new_policies = changes[0] != self._scanned_changes[0]
            topics = await surveyed_topics(catalog) if has_new_policies else catalog.topics()
            async for topic in paced(topics):
                self.note(catalog.topic(topic.number) or topic)
            self._scanned_changes = changes
        return list(filter(None, map(catalog.topic, sorted(self._numbers))))
