"""Finds the backlog of a partition that nobody consumes, if the disk has no room for it to grow.

A forgotten queue or MQTT session would otherwise fill the disk, and so stop the publishers of all
large partitions. `SpaceAccount.backlog_bytes_max` says how large such a backlog may be.
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.interfaces import CorruptRow
from node.base.rpc.errors import RequestRefused
from node.base.rpc.readable_names import readable
from node.store.metadata.topics.labels import owners_label
from node.store.metadata.topics.model import SESSION_QUEUE_PREFIX, Subscription, SubscriptionKind
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import TopicSettings, settings_of
from node.store.replica.local import LocalReplica
from node.store.replica.progress import consumers_of, read_progress

_REFUSAL = "disk space is short, and nobody consumes the backlog or the dead letters of"
_COMMITTED_MS = 60_000  # A Kafka group counts as consuming for this long after a commit.


def oversized_backlogs(
    catalog: TopicTables, local: LocalReplica, bytes_max: float
) -> Iterator[Subscription]:
    """Yields the subscriptions that keep more than `bytes_max` on the leader's disk for nobody."""
    try:
        local_bytes = local.store.local_bytes()
    except CorruptRow:
        return  # Reads report and repair a damaged index row.
    if local_bytes <= bytes_max:
        return
    topic = catalog.topic(local.topic)
    if topic is None or topic.is_internal:
        return
    settings = settings_of(topic)
    records_max = local.store.machine.count_records() * bytes_max / local_bytes  # of average size
    for row in catalog.consuming_subscriptions(topic.number):
        if _unconsumed_records(local, settings, row) > records_max:
            yield row


def backlog_refusal(catalog: TopicTables, row: Subscription) -> RequestRefused:
    topic = catalog.topic(row.topic)
    assert topic is not None
    is_session = topic.name.partition("/")[2].startswith(SESSION_QUEUE_PREFIX)
    known_as = "MQTT session" if is_session else ""
    label = owners_label(readable(topic.name), readable(row.name), known_as)
    return _refusal(label)


def without_backlog_name(refused: RequestRefused) -> RequestRefused:
    """Returns any refusal as a publisher may see it who may not describe the queue."""
    return _refusal("a queue") if refused.error.message.startswith(_REFUSAL) else refused


def _refusal(label: str) -> RequestRefused:
    return RequestRefused("DISK_FULL", f"{_REFUSAL} {label}")


def _unconsumed_records(local: LocalReplica, settings: TopicSettings, row: Subscription) -> int:
    progress = read_progress(local.store.machine, row.subscription_id)
    records = progress.dead_lettering_records  # Neither consumers nor retention remove these.
    if _keeps_backlog(settings, row) and not _has_consumer(local, row):
        records += progress.backlog_records + progress.leased_records
    return records


def _keeps_backlog(settings: TopicSettings, row: Subscription) -> bool:
    """Returns False if the topic's size does not depend on the subscription's progress."""
    if settings.retention_consumed:
        return True
    has_retention = settings.retention_ms or settings.retention_bytes
    is_queue = row.kind is SubscriptionKind.QUEUE
    return is_queue and (settings.retention_keeps_backlog or not has_retention)


def _has_consumer(local: LocalReplica, row: Subscription) -> bool:
    machine = local.store.machine
    if (queue := machine.queues.get(row.subscription_id)) is not None:
        return consumers_of(local, queue) > 0 or local.pulls.is_polled(row.subscription_id)
    if row.subscription_id in machine.positions.owners:
        return True
    committed = machine.positions.get(row.subscription_id)
    return committed is not None and machine.log_time_ms - committed.log_time_ms < _COMMITTED_MS
