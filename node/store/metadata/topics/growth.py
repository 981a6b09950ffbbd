"""Applies the catalog commands that add partitions to a topic, deterministically.

A growth takes two commands. After BeginGrowth, each existing partition is *fenced*: it refuses
keyed records that were routed by the old slot map, which assigns the hashes of keys to partitions.
FinishGrowth then adds the partitions, and installs the new map under the next epoch.
"""

from __future__ import annotations

import struct
from dataclasses import replace

from cluster.controller.apply_groups import create_groups, refuse_groups
from cluster.controller.commands import CatalogReason, CatalogRefused, CatalogReply, Done
from node.store.metadata.refusals import bad_config, conflict, over_limit
from node.store.metadata.security.tables import SecurityTables
from node.store.metadata.topics.apply import refuse_over_quota, unknown_topic
from node.store.metadata.topics.commands import BeginGrowth, FinishGrowth
from node.store.metadata.topics.model import (
    GROWTHS_MAX,
    PARTITIONS_PER_TOPIC_MAX,
    SHARED_TOPIC,
    Topic,
    TopicGrowth,
)

_SLOTS_PER_PARTITION_MIN = 32  # so that the shares of two partitions differ by 3% at most


def begin_growth(tables: SecurityTables, command: BeginGrowth) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if topic is None:
        return unknown_topic(tables, command.topic_id)
    if topic.pending_partitions or command.partitions <= topic.partitions:
        return Done()
    if topic.is_shared or topic.name == SHARED_TOPIC:
        return conflict(f"partitions cannot be added to {topic.name} while it uses shared groups")
    if refused := refuse_growth(tables, topic, command.partitions, command.assignment):
        return refused
    tables.put(replace(topic, pending_partitions=command.partitions))
    return Done()


def finish_growth(tables: SecurityTables, command: FinishGrowth) -> CatalogReply:
    """Adds the pending partitions, or none if they now exceed a limit. The epoch rises in either
    case, to lift the fences."""
    topic = tables.topic_by_id(command.topic_id)
    if topic is None:
        return unknown_topic(tables, command.topic_id)
    if not topic.pending_partitions or command.partition_epoch != topic.partition_epoch + 1:
        return Done()
    refused = refuse_growth(tables, topic, topic.pending_partitions, command.assignment)
    if refused is not None and refused.reason == CatalogReason.STALE:
        return refused
    added: tuple[int, ...] = ()
    if refused is None:
        added = create_groups(
            tables,
            owner=topic.number,
            replication_factor=topic.replication_factor,
            assignment=command.assignment,
            first_partition=topic.partitions,
        )
    growth = TopicGrowth(
        partitions=topic.partitions + len(added),
        boundary_offsets=command.boundary_offsets,
        next_subscription=tables.numbers.next_subscription,
    )
    tables.put(replace(grown(topic, growth), group_ids=topic.group_ids + added))
    return Done()


def grown(topic: Topic, growth: TopicGrowth) -> Topic:
    """Returns the topic with the partition count, epoch and slot map that follow `growth`."""
    slot_map = topic.slot_map
    if growth.partitions > topic.partitions:
        owners = [topic.partition_of_slot(slot) for slot in range(topic.hash_slots)]
        slot_map = grown_slot_map(owners, topic.partitions, growth.partitions)
    return replace(
        topic,
        partitions=growth.partitions,
        partition_epoch=topic.partition_epoch + 1,
        slot_map=slot_map,
        growths=(*topic.growths, growth),
        pending_partitions=0,
    )


def is_growth_history(growths: tuple[TopicGrowth, ...], partitions: int) -> bool:
    """Returns whether a topic can have reached this many partitions by these growths."""
    for growth in reversed(growths):
        if growth.partitions != partitions or not 1 <= len(growth.boundary_offsets) <= partitions:
            return False
        partitions = len(growth.boundary_offsets)
    return len(growths) <= GROWTHS_MAX


def refuse_growth(
    tables: SecurityTables, topic: Topic, partitions: int, assignment: tuple[int, ...]
) -> CatalogRefused | None:
    """Returns a refusal if the topic cannot grow to this many partitions."""
    if partitions > PARTITIONS_PER_TOPIC_MAX:
        return bad_config(f"partitions is not within 1 to {PARTITIONS_PER_TOPIC_MAX}")
    if tables.stream_placeholder(topic.number) is not None:
        return bad_config(f"{topic.name} is a stream queue, which has one partition")
    if len(topic.growths) >= GROWTHS_MAX:
        message = f"partitions have been added to {topic.name} {GROWTHS_MAX} times, the maximum"
        return over_limit(message)
    added = partitions - topic.partitions
    return refuse_over_quota(tables, topic.name, added) or refuse_groups(
        tables, partitions=added, replication_factor=topic.replication_factor, assignment=assignment
    )


def grown_slot_map(owners: list[int], before: int, after: int) -> bytes:
    """Returns the map for `after` partitions, given the owner of each slot among `before`.

    Slots move only to added partitions, until all have an equal share. Doubling the map moves no
    key, because a hash modulo 2n determines the hash modulo n.

    Every node computes this map by itself, so the result must never change.
    """
    assert before < after, f"{before} partitions cannot grow to {after}"
    while len(owners) < _SLOTS_PER_PARTITION_MIN * after:
        owners = owners * 2
    share, remainder = divmod(len(owners), after)
    capacity = [share + 1 if partition < remainder else share for partition in range(before)]
    grown = []
    moved = 0
    for owner in owners:
        if capacity[owner]:
            capacity[owner] -= 1
            grown.append(owner)
        else:
            grown.append(before + moved % (after - before))
            moved += 1
    return struct.pack(f"<{len(grown)}H", *grown)
