"""Derives the settings with which a queue subscription is served."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from google.protobuf.message import DecodeError

from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.v1.objects_pb2 import QueueDefinition

_SQS_ATTRIBUTES = "sqs"
_FIFO_SUFFIX = ".fifo"
_CACHED_MAX = 10_000

SettingsOf = Callable[[str], QueueSettings | None]  # by subscription id; None if it was deleted


class SettingsCache:
    """Keeps the results of `settings_in_force` until the catalog changes. Each message needs them
    several times."""

    def __init__(self, catalog: MirrorTables) -> None:
        self._catalog = catalog
        self._version = catalog.version
        self._settings: dict[str, QueueSettings | None] = {}

    def get(self, subscription_id: str) -> QueueSettings | None:
        if self._version != self._catalog.version or len(self._settings) > _CACHED_MAX:
            self._version = self._catalog.version
            self._settings.clear()
        if (settings := self._settings.get(subscription_id)) is None:
            settings = settings_in_force(self._catalog, subscription_id)
            self._settings[subscription_id] = settings
        return settings


def settings_in_force(catalog: MirrorTables, subscription_id: str) -> QueueSettings | None:
    """Returns the subscription's settings with policies applied, or None if it was deleted.

    An SQS queue whose dead-letter queue is missing has no attempt limit, because SQS keeps
    delivering such messages. As dead letters they would pile up and stop the queue.
    """
    row = catalog.subscription_by_id(subscription_id)
    if row is None:
        return None
    settings = settings_with_policies(catalog, row)
    if settings.ordered_by_key and _is_fifo_queue(catalog, row):
        settings = replace(settings, is_fifo=True)
    target = settings.dead_letter_topic
    if not target or catalog.topic_by_name(target if "/" in target else f"default/{target}"):
        return settings
    return replace(settings, failed_attempts_max=0) if _is_sqs_queue(catalog, row) else settings


def _is_fifo_queue(catalog: MirrorTables, row: Subscription) -> bool:
    stored = _named_queue(catalog, row)
    return stored is not None and stored.name.endswith(_FIFO_SUFFIX)


def _is_sqs_queue(catalog: MirrorTables, row: Subscription) -> bool:
    if (stored := _named_queue(catalog, row)) is not None:
        with suppress(DecodeError):  # Only a restore can store an unchecked value.
            return _SQS_ATTRIBUTES in QueueDefinition.FromString(stored.value).attributes
    return False


def _named_queue(catalog: MirrorTables, row: Subscription) -> StoredObject | None:
    topic = catalog.topic(row.topic)
    if topic is None:
        return None
    for stored in catalog.objects_of_topic(topic.topic_id):
        if stored.kind == QUEUE_KIND and stored.subscription_id == row.subscription_id:
            return stored
    return None
