"""Deletes Kafka groups and their offsets, on request and after a group has been abandoned.

A group has one subscription per topic: a stream that stores its offsets, or a queue if it is a
share group. Before a subscription is deleted, `term.store.confirm` checks that no other node has
become the coordinator, where the group could have members again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups.commits import Failures, GroupCommits
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import (
    CONSUMER_PROTOCOL_TYPE,
    CommittedOffset,
    GroupError,
    GroupRefused,
    GroupType,
    PartitionName,
)
from node.delivery.kafka_groups.offsets import (
    GroupOffsets,
    has_owner,
    is_automatic,
    is_staged,
    is_unused,
    kind_of,
)
from node.delivery.kafka_groups.terms import STEP_S, CoordinatorTerm
from node.store.metadata.protection_checks import refusal_by
from node.store.metadata.topics.model import Subscription, Topic

_PROBE_TIMEOUT_S = 1.0


class GroupRemoval:
    """Runs deletions on the coordinator. Subscriptions go first and the group's record last, so
    that a retry finds the remaining subscriptions."""

    def __init__(self, offsets: GroupOffsets, commits: GroupCommits) -> None:
        self._offsets = offsets
        self._commits = commits

    async def delete_group(self, term: CoordinatorTerm, group: HostedGroup) -> None:
        _require_empty(group)
        deadline = Deadline(STEP_S)
        with exclusively(group):
            await self._delete_subscriptions(term, group, group.topics, deadline)
            await group.delete(deadline)
            group.machine.release_reserved_ids()

    async def delete_queues(
        self, term: CoordinatorTerm, group: HostedGroup, topics: Sequence[str]
    ) -> list[str]:
        """Deletes a share group's queues with their backlogs. Returns the topics that had one."""
        if group.group_type is not GroupType.SHARE:
            raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND, "there is no such share group")
        _require_empty(group)
        with exclusively(group):
            group_topics = group.topics.intersection(topics)
            return await self._delete_subscriptions(term, group, group_topics, Deadline(STEP_S))

    async def _delete_subscriptions(
        self, term: CoordinatorTerm, group: HostedGroup, topics: set[str], deadline: Deadline
    ) -> list[str]:
        """Returns the topics whose subscription was deleted. Deletes none if any is in use."""
        subscribed = self._subscriptions(group, topics)
        offsets = await ask_each(
            subscribed, lambda pair: self._offsets.read_all(*pair, Deadline(_PROBE_TIMEOUT_S))
        )
        if any(map(has_owner, offsets)):
            raise GroupRefused(GroupError.NON_EMPTY_GROUP, "its subscriptions have consumers")
        if any(map(is_staged, offsets)):
            raise GroupRefused(GroupError.NON_EMPTY_GROUP, "it has an open transaction")
        await term.store.confirm(deadline)
        subscriptions = [subscription for _, subscription in subscribed]
        await ask_each(
            subscriptions, lambda subscription: self._offsets.delete(subscription, deadline)
        )
        return [topic.name for topic, _ in subscribed]

    async def delete_offsets(
        self, term: CoordinatorTerm, group: HostedGroup, names: Sequence[PartitionName]
    ) -> Failures:
        """Deletes committed offsets, and returns the partitions that failed. A subscription with no
        offset left is deleted too, since it would hold records back."""
        if not group.exists or group.group_type is GroupType.SHARE:
            raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND)
        if group.machine.members and group.machine.protocol_type != CONSUMER_PROTOCOL_TYPE:
            raise GroupRefused(GroupError.NON_EMPTY_GROUP)
        protections = self._offsets.protections(group.key, {topic for topic, _ in names})
        failures = self._commits.unwritable_partitions(names)
        active = group.machine.active_topics()
        cleared = {}
        for name in names:
            topic_name, _ = name
            if topic_name in active:
                failures.setdefault(name, GroupRefused(GroupError.GROUP_SUBSCRIBED_TO_TOPIC))
            elif topic_name in protections:
                failures.setdefault(name, refusal_by(protections[topic_name]))
            elif name not in failures and self._offsets.find(group.key, topic_name):
                cleared[name] = CommittedOffset()  # Committing "no offset" deletes the stored one.
        write_failures = await self._commits.write(term, group, cleared)
        for name, failure in write_failures.items():
            if isinstance(failure, GroupRefused) and failure.error is GroupError.UNKNOWN_MEMBER_ID:
                # A native consumer is reading the partition.
                failures[name] = GroupRefused(GroupError.GROUP_SUBSCRIBED_TO_TOPIC)
            else:
                failures[name] = failure
        await self._delete_unused(term, group, {topic for topic, _ in cleared})
        return failures

    async def clean_up(self, term: CoordinatorTerm, group: HostedGroup) -> None:
        """Deletes an empty group's subscriptions without offsets, and the group if none is left.

        A share group keeps even an empty queue, because a new one would skip the records that
        arrived in between, or deliver settled ones again."""
        if group.group_type is not GroupType.SHARE:
            await self._delete_unused(term, group, group.topics)
        has_subscriptions = any(map(group.is_kept, group.topics))
        if not has_subscriptions and group.machine.is_idle and not _has_other_users(group):
            with exclusively(group):
                await group.delete(Deadline(STEP_S))

    async def _delete_unused(
        self, term: CoordinatorTerm, group: HostedGroup, topics: set[str]
    ) -> None:
        """Deletes the subscriptions without offsets, except those that an operator has set up.
        It deletes nothing while another request to the group is running."""
        for topic, subscription in self._subscriptions(group, topics):
            if not is_automatic(subscription):
                continue
            if not is_unused(
                await self._offsets.read_all(topic, subscription, Deadline(_PROBE_TIMEOUT_S))
            ):
                continue
            if _has_other_users(group) or topic.name in group.machine.active_topics():
                continue
            with exclusively(group):
                deadline = Deadline(STEP_S)
                # A commit may have begun and ended during the first read.
                if is_unused(await self._offsets.read_all(topic, subscription, deadline)):
                    await term.store.confirm(deadline)
                    await self._offsets.delete(subscription, deadline)

    def _subscriptions(
        self, group: HostedGroup, topics: set[str]
    ) -> list[tuple[Topic, Subscription]]:
        kind = kind_of(group.group_type)
        lookups = (self._offsets.find(group.key, topic_name, kind) for topic_name in sorted(topics))
        return [pair for pair in lookups if pair is not None]


def _has_other_users(group: HostedGroup) -> bool:
    """Returns whether another request or a background save is running. The caller is a user too."""
    return group.users > 1


def _require_empty(group: HostedGroup) -> None:
    if not group.exists:
        raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND)
    if group.machine.members:
        raise GroupRefused(GroupError.NON_EMPTY_GROUP)


@contextmanager
def exclusively(group: HostedGroup) -> Iterator[None]:
    """Reserves the group for the calling request. Other requests are told to retry."""
    if _has_other_users(group):
        raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
    group.is_deleting = True
    try:
        yield
    finally:
        group.is_deleting = False
