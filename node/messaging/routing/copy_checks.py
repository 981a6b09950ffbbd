"""Predicts whether a topic's settings will refuse a copy, before any copy of the message is sent.

The queues of a message store their copies independently. If one of them always refuses, each retry
of the publisher would add a copy to all the others. Refusals that depend on a queue's state, such
as its length, cannot be predicted.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from node.base.records.batches import batch_of
from node.base.records.ingest import FEATURES_DELIVERED, BatchRefused, ingest
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.work.steps import Steps
from node.messaging.routing.router import Route
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import TopicSettings, settings_of

_LOOKUPS_PER_STEP = 32


class RefusedCopy(NamedTuple):
    route: Route
    topic: Topic
    refusal: RequestRefused


def find_refusal(
    catalog: TopicCatalog, route: Route, record: bytes, *, has_dedup_id: bool
) -> Steps[RefusedCopy | None]:
    """Returns a topic of the route that will refuse the serialized record. SNS subscriptions are
    left out, because they get another record and may have a dead-letter queue for it."""
    if route.sampled_at != (alterations := catalog.alterations):
        route.sample_topics = yield from _one_topic_per_limits(catalog, route)
        route.sampled_at = alterations
    for topic in route.sample_topics:
        if (refusal := _refusal(settings_of(topic), record, has_dedup_id)) is not None:
            return RefusedCopy(route, topic, refusal)
    return None


def find_refusal_among(
    catalog: TopicCatalog, copies: Iterable[tuple[Route, bytes, bool]]
) -> Steps[RefusedCopy | None]:
    """Checks the RoutedMessages that one message of a client has become."""
    for route, data, has_dedup_id in copies:
        record = data + route.exchange_header
        if found := (yield from find_refusal(catalog, route, record, has_dedup_id=has_dedup_id)):
            return found
    return None


def _one_topic_per_limits(catalog: TopicCatalog, route: Route) -> Steps[tuple[Topic, ...]]:
    topics: dict[Hashable, Topic] = {}
    for number, topic_id in enumerate(route.topic_ids, 1):
        if topic_id not in route.subscribers and (topic := catalog.topic_by_id(topic_id)):
            settings = settings_of(topic)
            topics.setdefault((settings.limits, not settings.machine.dedup_window_count), topic)
        if not number % _LOOKUPS_PER_STEP:
            yield
    return tuple(topics.values())


def _refusal(settings: TopicSettings, record: bytes, has_dedup_id: bool) -> RequestRefused | None:
    if has_dedup_id and not settings.machine.dedup_window_count:
        text = "dedup_window_count of the topic is 0"
        return RequestRefused("FEATURE_NOT_ENABLED", text, feature="dedup_id")
    limits = settings.limits
    is_ordinary = not limits.requires_keys and limits.features == FEATURES_DELIVERED
    if is_ordinary and len(record) <= limits.record_bytes_max:
        return None  # Any other fault makes all topics refuse the record.
    try:
        ingest(batch_of([record]), limits, has_producer=False)
    except BatchRefused as refused:
        return refused_of(refused)
    return None
