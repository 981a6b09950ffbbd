"""Applies the catalog commands that move a shared topic to a Raft group of its own.

The group takes the id of the instance, so receipts, sessions and transactions stay valid.

Its first replicas, the *founders*, are on the nodes of the shared group. That group *seals* the
instance, which ends its writes, and each founder copies it locally; see store/shared/moves.py.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.apply_operations import refuse_replica_move
from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from cluster.controller.model import PARTITIONS_MAX, REPLICAS_MAX, CatalogGroup, ObservedReplicas
from node.store.metadata.objects.model import ALL_OBJECTS_BYTES_MAX, OBJECTS_MAX
from node.store.metadata.refusals import conflict, over_limit, stale
from node.store.metadata.shared.commands import BeginMove, FinishMove
from node.store.metadata.topics.apply import unknown_topic
from node.store.metadata.topics.model import (
    STREAMS_MAX,
    SUBSCRIPTIONS_MAX,
    TOPICS_MAX,
    SubscriptionKind,
    Topic,
)
from node.store.metadata.topics.tables import TopicTables


def begin_move(tables: TopicTables, command: BeginMove) -> CatalogReply:
    if (topic := tables.topic_by_id(command.topic_id)) is None:
        return unknown_topic(tables, command.topic_id)
    if not topic.is_shared:
        return Done()
    if refused := refuse_move(tables, topic):
        return refused
    host = tables.host_group(topic.group_ids[0])
    assert host is not None, f"{topic.name} has no shared group"
    if not (voters := staying_voters(host)):
        return stale(f"the replicas of the shared group of {topic.name} are being moved")
    first = tables.take_number("next_replica_id", len(voters))
    founders = tuple(range(first, first + len(voters)))
    sources = filter(None, map(host.replica, voters))
    tables.put(
        CatalogGroup(
            group_id=topic.group_ids[0],
            owner=topic.number,
            partition=0,
            generation=1,
            founding=(),  # A replica that has no copy must start without a configuration.
            desired=founders,
            desired_learners=(),
            replicas=tuple(
                replace(source, replica_id=replica_id)
                for replica_id, source in enumerate(sources, first)
            ),
            observed=ObservedReplicas(voters=founders),
            machine_version=tables.counters.machine_version,
        )
    )
    tables.unshare(replace(topic, is_shared=False, founders=founders))
    return Done()


def staying_voters(host: CatalogGroup) -> tuple[int, ...]:
    """Returns the replicas that are sure to get a seal, or none while a voter is leaving. After a
    forced recovery, the other desired replicas may not arrive for a long time."""
    voters = host.observed.voters
    if host.observed.voters_outgoing or not set(voters) <= set(host.desired):
        return ()
    return tuple(replica_id for replica_id in host.desired if replica_id in voters)


def finish_move(tables: TopicTables, command: FinishMove) -> CatalogReply:
    if (topic := tables.topic_by_id(command.topic_id)) is not None and topic.founders:
        tables.put(replace(topic, founders=()))
        tables.shared.add_notice(topic)
    return Done()


def refuse_move(tables: TopicTables, topic: Topic) -> CatalogRefused | None:
    """Returns a refusal if a shared topic cannot get a group of its own."""
    if topic.is_hidden:
        return conflict(f"topic {topic.name} is being restored from a backup")
    if (exceeded := exceeded_limit(tables, topic)) is not None:
        name, limit = exceeded
        message = (
            f"{topic.name} needs a Raft group of its own, but the limit {name}_max of {limit}"
            " is reached"
        )
        return over_limit(message)
    return None


def refuse_replica_change(
    tables: TopicTables, topic: Topic, node_id: int, to_node_id: int
) -> CatalogRefused | None:
    """Returns the refusal that the move of a replica would get once the topic has its group."""
    host = tables.host_group(topic.group_ids[0])
    return None if host is None else refuse_replica_move(tables, host, node_id, to_node_id)


def exceeded_limit(tables: TopicTables, topic: Topic) -> tuple[str, int] | None:
    """Returns the name and value of a limit on dedicated topics that a move would exceed."""
    if (shared := tables.shared.numbered(topic.number)) is None:
        return None
    count = tables.count_subscriptions
    queue = SubscriptionKind.QUEUE
    stream = SubscriptionKind.STREAM
    object_bytes = sum(len(row.value) for row in shared.objects.values())
    limits = (
        ("topics", TOPICS_MAX, tables.topic_count + 1),
        ("partitions", PARTITIONS_MAX, tables.partition_count + 1),
        ("replicas", REPLICAS_MAX, tables.replica_count + topic.replication_factor),
        ("subscriptions", SUBSCRIPTIONS_MAX, count(queue) + count(queue, topic.number)),
        ("streams", STREAMS_MAX, count(stream) + count(stream, topic.number)),
        ("catalog_objects", OBJECTS_MAX, len(tables.objects) + len(shared.objects)),
        ("catalog_object_bytes", ALL_OBJECTS_BYTES_MAX, tables.object_bytes + object_bytes),
    )
    return next(((name, value) for name, value, wanted in limits if wanted > value), None)
