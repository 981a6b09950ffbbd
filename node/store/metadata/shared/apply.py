"""Applies the catalog commands that place topics in shared groups, deterministically.

The shared groups are the partitions of an internal topic, the *pool*, and the *slot* of a group is
its partition number. The pool grows with the topics, up to SHARED_GROUPS. New topics go to its
groups in turn, CONSECUTIVE_TOPICS at a time.

A *notice* tells the leader of a shared group that one of its topics has changed. Each slot has its
own numbered sequence of them.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from cluster.controller.apply_groups import create_groups, refuse_groups
from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from cluster.controller.model import MemberState, identity
from node.store.metadata.refusals import bad_config, over_limit
from node.store.metadata.shared.commands import ForgetNotices, ReplaceSharedGroup
from node.store.metadata.shared.model import (
    CONSECUTIVE_TOPICS,
    FIRST_GROUPS,
    SHARED_GROUPS,
    SHARED_TOPICS_MAX,
    TOPICS_PER_GROUP,
)
from node.store.metadata.topics.commands import CreateTopic
from node.store.metadata.topics.model import SHARED_TOPIC, Topic, TopicCounters
from node.store.metadata.topics.tables import TopicTables

NOTICES_PER_COMMAND = 2_000


def choose_slot(
    tables: TopicTables, command: CreateTopic, given: int | None = None, *, adds_group: bool = False
) -> int | CatalogRefused:
    """Returns the slot for a new shared topic, which is `given` if that is set.

    If another group is due, or with `adds_group`, it creates one. A caller must therefore make all
    checks that can refuse the topic before this call.
    """
    counters = tables.shared.counters
    pool = tables.shared_groups()
    if command.partitions != 1:
        return bad_config("it has several partitions")
    if counters.topics >= SHARED_TOPICS_MAX:
        return over_limit(f"the limit shared_topics_max of {SHARED_TOPICS_MAX} is reached")
    if given is not None:
        return given
    is_due = missing_groups(tables) > 0 if adds_group else is_group_due(tables)
    # The command supplies the new group's nodes, so it must have the pool's replication factor.
    if pool is None or (is_due and pool.replication_factor == command.replication_factor):
        return _add_group(tables, command)
    # The first topics alternate singly, since they may be all that a cluster ever has.
    is_early = _grows_gradually(tables) and counters.topics_ever < CONSECUTIVE_TOPICS
    consecutive = 1 if is_early else CONSECUTIVE_TOPICS
    return (counters.topics_ever // consecutive) % pool.partitions


def _add_group(tables: TopicTables, command: CreateTopic) -> int | CatalogRefused:
    """Creates a shared group and returns its slot. If that fails, it picks an existing group."""
    pool = tables.shared_groups()
    factor = command.replication_factor
    # The assignment has nodes for all groups that were missing when the command was planned.
    # Counting from its end gives each of several concurrent commands a different part.
    unused_nodes = command.assignment[-factor * missing_groups(tables) :]
    nodes = unused_nodes[:factor]
    if refused := refuse_groups(tables, partitions=1, replication_factor=factor, assignment=nodes):
        return refused if pool is None else tables.shared.counters.topics_ever % pool.partitions
    pool = pool or _new_pool(tables, command)
    group_ids = create_groups(
        tables,
        owner=pool.number,
        replication_factor=factor,
        assignment=_least_leading_first(tables, pool, nodes),
        first_partition=pool.partitions,
    )
    tables.put(replace(pool, partitions=pool.partitions + 1, group_ids=pool.group_ids + group_ids))
    return pool.partitions


def is_group_due(tables: TopicTables) -> bool:
    """Returns whether the next shared topic creates a group."""
    pool = tables.shared_groups()
    if not missing_groups(tables):
        return False
    if pool is None or not _grows_gradually(tables):
        return True
    active_nodes = sum(member.state == MemberState.ACTIVE for member in tables.members())
    full_groups = tables.shared.counters.topics // TOPICS_PER_GROUP
    return pool.partitions < max(FIRST_GROUPS, active_nodes, full_groups + 1)


def _grows_gradually(tables: TopicTables) -> bool:
    """Returns False in older machine versions, where each new topic adds a group until all
    exist."""
    return tables.counters.machine_version >= features.PARKED_APPENDS


def missing_groups(tables: TopicTables) -> int:
    """Returns how many more shared groups there can be."""
    pool = tables.shared_groups()
    return max(0, SHARED_GROUPS - (0 if pool is None else pool.partitions))


def _least_leading_first(
    tables: TopicTables, pool: Topic, nodes: tuple[int, ...]
) -> tuple[int, ...]:
    """Evens out the preferred leaders within the pool, so that the balancer need not move any."""
    preferred = [group.desired_nodes()[0] for group in map(tables.group, pool.group_ids) if group]
    return tuple(sorted(nodes, key=preferred.count))


def _new_pool(tables: TopicTables, command: CreateTopic) -> Topic:
    number = tables.take_number("next_topic", of=TopicCounters)
    return Topic(
        number=number,
        topic_id=identity("t", cluster_id=tables.cluster_id, number=number),
        name=SHARED_TOPIC,
        partitions=0,
        replication_factor=command.replication_factor,
        settings=command.group_settings,
        settings_version=1,
        created_at_ms=tables.counters.wall_ms,
        group_ids=(),
    )


def replace_shared_group(tables: TopicTables, command: ReplaceSharedGroup) -> CatalogReply:
    """Puts a new, empty group into the slot of a lost one. A repeat changes nothing."""
    pool = tables.shared_groups()
    lost = tables.group(command.group_id)
    if pool is None or lost is None or lost.owner != pool.number:
        return Done()
    # The controller adds any missing replicas once there are nodes for them.
    factor = len(command.assignment)
    assignment = command.assignment
    if refused := refuse_groups(
        tables, partitions=1, replication_factor=factor, assignment=assignment
    ):
        return refused
    tables.drop(lost)
    (new_id,) = create_groups(
        tables,
        owner=pool.number,
        replication_factor=factor,
        assignment=assignment,
        first_partition=lost.partition,
    )
    group_ids = tuple(
        new_id if group_id == lost.group_id else group_id for group_id in pool.group_ids
    )
    tables.put(replace(pool, group_ids=group_ids))
    return Done()


def forget_notices(tables: TopicTables, command: ForgetNotices) -> CatalogReply:
    """Deletes a bounded number of the notices that a group's leader has handled."""
    counters = tables.shared.counters
    slot = command.slot
    if slot < SHARED_GROUPS:
        first = counters.first_notices[slot]
        end = min(command.end, counters.next_notices[slot], first + NOTICES_PER_COMMAND)
        if end > first:
            tables.shared.forget_notices(slot, end)
            tables.changed = True
    return Done()
