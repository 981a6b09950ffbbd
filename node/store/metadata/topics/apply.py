"""Applies the catalog commands on topics, subscriptions and producer ids, deterministically.

Each command's function changes the tables and returns the reply, or returns a refusal. A `refuse_`
function only checks, and returns None if it has no objection. Repeating a creation or an alteration
with the same settings succeeds, so that callers can retry. A rule that a later release introduced
depends on the machine version, so that all replicas apply a command alike.

A dedicated topic gets a Raft group for each partition. A shared topic gets an instance in a shared
group, whose position among those groups is its *slot*.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from cluster import features
from cluster.controller.apply_groups import (
    create_groups,
    delete_groups,
    refuse_groups,
    refuse_replication,
)
from cluster.controller.apply_operations import start_replication_change
from cluster.controller.commands import CatalogReason, CatalogRefused, CatalogReply, Done
from cluster.controller.model import identity
from node.store.metadata.former_queues import remember_queue
from node.store.metadata.holding_queues import holding_topic
from node.store.metadata.refusals import (
    already_exists,
    bad_config,
    bad_name,
    conflict,
    over_limit,
    refusal,
    stale,
)
from node.store.metadata.security.tables import SecurityTables
from node.store.metadata.shared.apply import choose_slot
from node.store.metadata.shared.model import instance_id
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.closing import refuse_reopened, reopen
from node.store.metadata.topics.model import (
    COORDINATOR_VERSIONS,
    EPOCH_MAX,
    GROUPS_TOPIC,
    GROWTHS_MAX,
    NAMED_PRODUCERS_MAX,
    NUMBER_MAX,
    PARTITIONS_PER_TOPIC_MAX,
    PRODUCER_IDS_MAX,
    QUEUES_PER_TOPIC_MAX,
    SETTINGS_BYTES_MAX,
    SHARED_TOPIC,
    STREAM_PLACEHOLDER,
    STREAMS_MAX,
    STREAMS_PER_TOPIC_MAX,
    SUBSCRIPTIONS_MAX,
    SUBSCRIPTIONS_PER_TOPIC_MAX,
    TOPICS_MAX,
    DeletedTopic,
    NamedProducer,
    Subscription,
    SubscriptionKind,
    Topic,
    TopicCounters,
    is_short_name,
    is_topic_name,
    namespace_of,
)
from node.store.metadata.topics.tables import TopicTables

LONG_SETTINGS = bad_config(f"the settings have more than {SETTINGS_BYTES_MAX} bytes")


class LimitUsage(NamedTuple):
    name: str
    limit: int
    usage: int


def create_topic(
    tables: SecurityTables, command: t.CreateTopic, given_slot: int | None = None
) -> CatalogReply:
    """Creates a topic. A shared one goes to the existing shared group `given_slot`, if that is
    set."""
    internal_since = COORDINATOR_VERSIONS.get(command.name)
    is_internal = internal_since is not None and tables.counters.machine_version >= internal_since
    find_topic = tables.internal_topic if is_internal else tables.topic_by_name
    existing = find_topic(command.name)
    if existing is not None:
        return _existing_topic(existing, command)
    if not is_internal and (refused := _refuse_topic(tables, command)):
        return refused
    # Without this topic, no Kafka group has a coordinator.
    is_exempt = (
        command.name == GROUPS_TOPIC
        and tables.counters.machine_version >= features.EXEMPT_GROUPS_TOPIC
    )
    factor = command.replication_factor
    slot = None
    if command.is_shared:
        chosen = choose_slot(tables, command, given_slot)
        if isinstance(chosen, CatalogRefused):
            return chosen
        slot = chosen
    elif refused := refuse_groups(
        tables,
        partitions=command.partitions,
        replication_factor=factor,
        assignment=command.assignment,
        is_limited=not is_exempt,
    ):
        return refused
    number = tables.take_number("next_topic", of=TopicCounters)
    topic_id = identity("t", cluster_id=tables.cluster_id, number=number)
    if slot is None:
        group_ids = create_groups(
            tables, owner=number, replication_factor=factor, assignment=command.assignment
        )
    else:
        group_ids = (instance_id(number, slot),)
        factor = tables.shared.factor
    tables.put(
        Topic(
            number=number,
            topic_id=topic_id,
            name=command.name,
            partitions=command.partitions,
            replication_factor=factor,
            settings=command.settings,
            settings_version=1,
            created_at_ms=tables.counters.wall_ms,
            group_ids=group_ids,
            is_shared=command.is_shared,
        )
    )
    return t.TopicCreated(topic_id=topic_id, already_existed=False)


def alter_topic(tables: TopicTables, command: t.AlterTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if topic is None:
        return unknown_topic(tables, command.topic_id)
    factor = command.replication_factor or topic.replication_factor
    if (topic.settings, topic.replication_factor) == (command.settings, factor):
        return t.TopicAltered(settings_version=topic.settings_version, operation_id="")
    if command.settings_version != topic.settings_version:
        return stale(f"topic {topic.name} is at settings version {topic.settings_version}")
    if len(command.settings) > SETTINGS_BYTES_MAX:
        return LONG_SETTINGS
    if command.moves_keys and not topic.pending_partitions:
        if len(topic.growths) >= GROWTHS_MAX:
            text = f"the keys of {topic.name} have moved {GROWTHS_MAX} times, the maximum"
            return over_limit(text)
        # A growth that adds no partition makes running producers fetch the new hash.
        topic = replace(topic, pending_partitions=topic.partitions)
    operation_id = ""
    if factor != topic.replication_factor:
        if topic.is_shared:  # The factor of the shared groups has changed meanwhile.
            return stale(f"{topic.name} has the factor of its shared group")
        started = start_replication_change(tables, topic, factor)
        if isinstance(started, CatalogRefused):
            return started
        operation_id = started.operation_id
    version = topic.settings_version + 1
    topic = replace(topic, settings=command.settings, replication_factor=factor)
    tables.put(replace(topic, settings_version=version))
    return t.TopicAltered(settings_version=version, operation_id=operation_id)


def may_raise_replication(tables: TopicTables, topic: Topic, factor: int) -> bool:
    # A restore or a growth has placed its partitions for the present factor.
    if factor <= topic.replication_factor or topic.is_hidden or topic.pending_partitions:
        return False
    added = (factor - topic.replication_factor) * len(topic.group_ids)
    return not topic.is_shared and refuse_replication(tables, factor, added=added) is None


def raise_replication(tables: TopicTables, command: t.RaiseReplication) -> CatalogReply:
    """Raises the factors without starting operations, whose list thousands of topics would fill."""
    factor = command.replication_factor
    for topic_id, version in zip(command.topic_ids, command.settings_versions, strict=False):
        topic = tables.topic_by_id(topic_id)
        if topic is None or topic.settings_version != version:
            continue
        if may_raise_replication(tables, topic, factor):
            # The new settings version makes an alteration that carries the old factor stale.
            tables.put(replace(topic, replication_factor=factor, settings_version=version + 1))
    return Done()


def delete_topic(tables: TopicTables, command: t.DeleteTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if topic is None:
        if tables.was_deleted(command.topic_id):
            return Done()
        return unknown_topic(tables, command.topic_id)
    if topic.name == SHARED_TOPIC:
        return conflict(f"{topic.name} holds the shared topics")
    if refused := refuse_reopened(tables, command.closed):
        return refused
    reopen(tables, command.closed)
    has_holding_queues = tables.counters.machine_version >= features.DELAYED_TOPICS
    if has_holding_queues and (holding := holding_topic(tables, topic.name)) is not None:
        delete_topic(tables, t.DeleteTopic(topic_id=holding.topic_id))
    if not topic.is_shared:
        delete_groups(tables, topic)
    for row in tables.objects_of_topic(topic.topic_id):
        tables.drop(row)
    for subscription in tables.subscriptions_of(topic.number):
        _drop_subscription(tables, subscription)
    tables.drop(topic)
    deleted = DeletedTopic(
        number=topic.number,
        topic_id=topic.topic_id,
        name=topic.name,
        was_closed=bool(command.closed),
    )
    tables.put(deleted)
    return Done()


def create_subscription(tables: TopicTables, command: t.CreateSubscription) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if topic is None:
        return unknown_topic(tables, command.topic_id)
    existing = tables.subscription_by_name(topic.number, command.name)
    if existing is not None:
        if (existing.kind, existing.settings) == (command.kind, command.settings):
            return t.SubscriptionCreated(
                subscription_id=existing.subscription_id, already_existed=True
            )
        return already_exists(f"subscription {command.name} has other settings")
    if (refused := refuse_subscription(tables, topic.number, command)) is not None:
        return refused
    number = tables.take_number("next_subscription", of=TopicCounters)
    subscription_id = identity("s", cluster_id=tables.cluster_id, number=number)
    tables.put(
        Subscription(
            number=number,
            subscription_id=subscription_id,
            topic=topic.number,
            name=command.name,
            kind=command.kind,
            settings=command.settings,
            settings_version=1,
            start=command.start,
            created_at_ms=tables.counters.wall_ms,
        )
    )
    return t.SubscriptionCreated(subscription_id=subscription_id, already_existed=False)


def refuse_subscription(
    tables: TopicTables, topic: int, command: t.CreateSubscription, *, is_shared: bool = False
) -> CatalogRefused | None:
    """Returns a refusal if the subscription cannot be added to the topic with this number."""
    has_streams = tables.counters.machine_version >= features.STREAM_QUEUES
    if has_streams and command.name == STREAM_PLACEHOLDER:
        row = tables.topic(topic)
        if row is not None and max(row.partitions, row.pending_partitions) > 1:
            return bad_config(f"a stream queue has one partition, but {row.name} has several")
    elif not is_short_name(command.name):
        return bad_name(f"not a subscription name: {command.name[:200]!r}")
    if max(len(command.settings), len(command.start)) > SETTINGS_BYTES_MAX:
        return LONG_SETTINGS
    for name, limit, count in subscription_limits(tables, topic, command.kind, is_shared=is_shared):
        if count >= limit:
            return over_limit(f"the limit {name}_max of {limit} is reached")
    return None


def subscription_limits(
    tables: TopicTables, topic: int, kind: SubscriptionKind, *, is_shared: bool = False
) -> list[LimitUsage]:
    """Returns the two limits on a new subscription, per topic and per cluster, with their present
    usage. `is_shared` describes a topic that does not exist yet."""
    has_limits_by_kind = tables.counters.machine_version >= features.MANY_GROUPS
    counted_kinds = [kind] if has_limits_by_kind else list(SubscriptionKind)
    in_topic = sum(tables.count_subscriptions(counted, topic) for counted in counted_kinds)
    is_shared = is_shared or tables.shared.numbered(topic) is not None
    # The cluster's limit does not apply to shared topics, whose rows are not in memory.
    in_cluster = 0 if is_shared else sum(map(tables.count_subscriptions, counted_kinds))
    if has_limits_by_kind and kind is SubscriptionKind.STREAM:
        return [
            LimitUsage("streams_per_topic", STREAMS_PER_TOPIC_MAX, in_topic),
            LimitUsage("streams", STREAMS_MAX, in_cluster),
        ]
    allows_many_queues = tables.counters.machine_version >= features.MANY_QUEUES
    per_topic_max = QUEUES_PER_TOPIC_MAX if allows_many_queues else SUBSCRIPTIONS_PER_TOPIC_MAX
    return [
        LimitUsage("subscriptions_per_topic", per_topic_max, in_topic),
        LimitUsage("subscriptions", SUBSCRIPTIONS_MAX, in_cluster),
    ]


def alter_subscription(tables: TopicTables, command: t.AlterSubscription) -> CatalogReply:
    old = tables.subscription_by_id(command.subscription_id)
    if old is None:
        return refusal(t.TopicReason.SUBSCRIPTION_NOT_FOUND, f"no {command.subscription_id}")
    if old.settings == command.settings:
        return t.SubscriptionAltered(settings_version=old.settings_version)
    if command.settings_version != old.settings_version:
        return stale(f"{old.name} is at settings version {old.settings_version}")
    if len(command.settings) > SETTINGS_BYTES_MAX:
        return LONG_SETTINGS
    version = old.settings_version + 1
    tables.put(replace(old, settings=command.settings, settings_version=version))
    return t.SubscriptionAltered(settings_version=version)


def delete_subscription(tables: TopicTables, command: t.DeleteSubscription) -> CatalogReply:
    old = tables.subscription_by_id(command.subscription_id)
    if old is None:
        return refusal(t.TopicReason.SUBSCRIPTION_NOT_FOUND, f"no {command.subscription_id}")
    if refused := refuse_reopened(tables, command.closed):
        return refused
    reopen(tables, command.closed)
    topic = tables.topic(old.topic)
    assert topic is not None, f"{old.subscription_id} has no topic"
    for row in tables.objects_of_topic(topic.topic_id):
        if row.subscription_id == old.subscription_id:
            remember_queue(tables, topic, old, row)
            tables.drop(row)
    _drop_subscription(tables, old)
    return Done()


def set_idle_marks(tables: TopicTables, command: t.SetIdleMarks) -> CatalogReply:
    """Records since when subscriptions have been unused. An empty digest removes a mark."""
    for mark in command.marks:
        if mark.digest and tables.subscription(mark.subscription) is not None:
            tables.put(mark)
        elif (old := tables.idle_mark(mark.subscription)) is not None:
            tables.drop(old)
    return Done()


def _drop_subscription(tables: TopicTables, row: Subscription) -> None:
    if (mark := tables.idle_mark(row.number)) is not None:
        tables.drop(mark)
    tables.drop(row)


def allocate_producer_ids(tables: TopicTables, command: t.AllocateProducerIds) -> CatalogReply:
    if not 1 <= command.count <= PRODUCER_IDS_MAX:
        return refusal(
            CatalogReason.BAD_REQUEST, f"count {command.count} not in 1..{PRODUCER_IDS_MAX}"
        )
    if tables.numbers.next_producer_id + command.count > NUMBER_MAX:
        return over_limit("producer ids are used up")
    first = tables.take_number("next_producer_id", command.count, of=TopicCounters)
    return t.ProducerIdsAllocated(first=first, count=command.count)


def open_named_producer(tables: TopicTables, command: t.OpenNamedProducer) -> CatalogReply:
    """Gives a producer name its next epoch, which fences the name's previous user."""
    existing = tables.producer(command.name)
    if existing is None and not is_topic_name(command.name):
        return bad_name(f"not a producer name: {command.name[:200]!r}")
    if existing is None and tables.producer_count >= NAMED_PRODUCERS_MAX:
        return over_limit(f"the cluster has {NAMED_PRODUCERS_MAX} named producers, the maximum")
    owner = existing.owner if existing is not None else ""
    belongs_to_another = command.owner and owner not in ("", command.owner)
    if belongs_to_another and not command.takes_over:
        return refusal(
            t.TopicReason.PERMISSION_DENIED,
            f"the producer name {command.name} belongs to another principal",
        )
    if existing is not None and existing.epoch < EPOCH_MAX:
        producer_id = existing.producer_id
        epoch = existing.epoch + 1
    elif tables.numbers.next_producer_id < NUMBER_MAX:
        producer_id = tables.take_number("next_producer_id", of=TopicCounters)
        epoch = 1
    else:
        return over_limit("producer ids are used up")
    if existing is not None:
        tables.drop(existing)  # The name gets a new id if its epochs are exhausted.
    tables.put(
        NamedProducer(
            producer_id=producer_id,
            name=command.name,
            epoch=epoch,
            opened_at_ms=tables.counters.wall_ms,
            owner=command.owner or owner,
        )
    )
    return t.NamedProducerOpened(producer_id=producer_id, epoch=epoch)


def advance_version(tables: TopicTables, command: t.AdvanceVersion) -> CatalogReply:
    tables.put(tables.counters)  # Storing any row, even unchanged, raises the version.
    return Done()


def _existing_topic(topic: Topic, command: t.CreateTopic) -> CatalogReply:
    stored = (topic.partitions, topic.replication_factor, topic.settings)
    if stored == (command.partitions, command.replication_factor, command.settings):
        return t.TopicCreated(topic_id=topic.topic_id, already_existed=True)
    return already_exists(f"topic {topic.name} has other settings")


def _refuse_topic(tables: SecurityTables, command: t.CreateTopic) -> CatalogRefused | None:
    if not is_topic_name(command.name):
        return bad_name(f"not a topic name: {command.name[:401]!r}")
    if tables.hidden_topic(command.name) is not None:
        return conflict(
            f"topic {command.name} is being restored from a backup; complete the restore, or end"
            " it with `quorumq backup abort`"
        )
    if not 1 <= command.partitions <= PARTITIONS_PER_TOPIC_MAX:
        return bad_config(f"partitions is not within 1 to {PARTITIONS_PER_TOPIC_MAX}")
    if len(command.settings) > SETTINGS_BYTES_MAX:
        return LONG_SETTINGS
    if tables.topic_count >= TOPICS_MAX and not command.is_shared:
        return over_limit(f"the cluster has {TOPICS_MAX} topics, the maximum")
    return refuse_over_quota(tables, command.name, command.partitions)


def refuse_over_quota(tables: SecurityTables, topic_name: str, added: int) -> CatalogRefused | None:
    """Returns a refusal if the added partitions would exceed the quota of the topic's namespace."""
    namespace = namespace_of(topic_name)
    quota = tables.namespace_quota(namespace)
    if quota is not None and quota.partitions_max:
        used = tables.partitions_in(namespace)
        if used + added > quota.partitions_max:
            return over_limit(
                f"namespace {namespace} has {used} partitions, and its quota is"
                f" {quota.partitions_max}"
            )
    return None


def unknown_topic(tables: TopicTables, topic_id: str) -> CatalogRefused:
    if tables.was_deleted(topic_id):
        return refusal(t.TopicReason.TOPIC_REPLACED, f"topic {topic_id} was deleted")
    return refusal(t.TopicReason.TOPIC_NOT_FOUND, f"there is no topic {topic_id}")
