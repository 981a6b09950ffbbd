"""Visits the topics of a namespace at the pace at which policies can be matched to them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from node.base.work.pace import paced
from node.store.metadata.listing import Scan
from node.store.metadata.policies.matching import MATCHED_PER_TURN
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables


async def dedicated_topics(catalog: TopicTables, namespace: str) -> AsyncIterator[Topic]:
    topics = sorted(catalog.topics_in(namespace), key=lambda topic: topic.name)
    async for topic in paced(topics):
        yield topic


async def shared_topics(catalog: TopicTables, namespace: str) -> AsyncIterator[Topic]:
    names = partial(catalog.shared.names, f"{namespace}/")
    async for name in Scan(names, str, "", MATCHED_PER_TURN):
        if (topic := catalog.topic_by_name(name)) is not None:
            yield topic
