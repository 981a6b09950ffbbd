"""Puts into words what holds the disk space of a topic, and which command frees it.

The answers to purges use these sentences, and so does `quorumq cluster health`.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from heapq import nlargest

from node.base.rpc.readable_names import readable
from node.store.metadata.topics.labels import owners_label
from quorumq.v1 import admin_pb2 as pb

_TRANSACTION_MS_MIN = 1_000  # Most transactions end sooner, and a purge waits that long.
_BACKLOGS_NAMED = 3


def local_bytes(topic: pb.TopicStatistics) -> int:
    return topic.stored_bytes - topic.remote_bytes


def holders(
    topic: pb.TopicInfo,
    figures: pb.TopicStatistics,
    subscriptions: Sequence[pb.SubscriptionStatistics],
) -> Iterator[str]:
    """Yields all that keeps records in the topic."""
    yield from obstacles(figures, subscriptions)
    yield from backlogs(topic.config, subscriptions)
    yield from retention(topic)


def obstacles(
    topic: pb.TopicStatistics, subscriptions: Sequence[pb.SubscriptionStatistics]
) -> Iterator[str]:
    """Yields what neither retention nor the purge of a queue can get past."""
    name = readable(topic.name)
    transaction = topic.blocking_transaction
    if transaction.age_ms >= _TRANSACTION_MS_MIN:
        yield (
            f"{topic.withheld_records:,} records of {name} cannot be removed while transaction"
            f" {transaction.transaction_id} is open. It began {transaction.age_ms // 1000:,}s"
            f" ago; `quorumq transaction abort {transaction.transaction_id}` ends it"
        )
    for one in subscriptions:
        if one.dead_letter_wait_reason:
            yield (
                f"{name} keeps the records of the waiting dead letters of"
                f" {_label(one)}; `{_purge_command(one)} --dead-letters` discards those"
            )


def backlogs(
    config: pb.TopicConfig, subscriptions: Sequence[pb.SubscriptionStatistics]
) -> Iterator[str]:
    """Yields the largest backlogs for which the topic keeps records."""
    holders = [one for one in subscriptions if _keeps_records(config, one)]
    for one in nlargest(_BACKLOGS_NAMED, filter(_unsettled, holders), key=_unsettled):
        yield (
            f"{_label(one)} keeps a backlog of {one.backlog_records:,} and"
            f" {one.leased_records:,} leased records; `{_purge_command(one)}` discards them"
        )


def retention(topic: pb.TopicInfo) -> Iterator[str]:
    """Yields why the topic keeps records that no subscription needs, if it does."""
    if topic.config.retention_consumed:
        return
    name = readable(topic.name)
    if topic.config.compaction:
        yield f"topic {name} keeps the latest record of each key, until a tombstone deletes the key"
        return
    yield (
        f"topic {name} keeps consumed and purged records for other readers, until a retention"
        f" removes them; `quorumq topic purge {shlex.quote(name)}` deletes all its records for all"
        f" readers, and `quorumq topic alter {shlex.quote(name)} --retention-bytes SIZE` the oldest"
    )


def _keeps_records(config: pb.TopicConfig, subscription: pb.SubscriptionStatistics) -> bool:
    """Returns whether the topic would remove records if this subscription had settled them."""
    waits_for_queues = config.compaction or config.retention_keeps_backlog
    is_queue = subscription.kind == pb.SUBSCRIPTION_KIND_QUEUE
    return config.retention_consumed or (waits_for_queues and is_queue)


def _unsettled(subscription: pb.SubscriptionStatistics) -> int:
    return subscription.backlog_records + subscription.leased_records


def _label(subscription: pb.SubscriptionStatistics) -> str:
    names = readable(subscription.topic), readable(subscription.name)
    return owners_label(*names, subscription.known_as)


def _purge_command(subscription: pb.SubscriptionStatistics) -> str:
    names = readable(subscription.topic), readable(subscription.name)
    return f"quorumq subscription purge {shlex.join(names)}"
