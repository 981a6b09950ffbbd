"""Deletes groups and offsets, on request and after a group has been abandoned."""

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
    PartitionName,
)
from node.delivery.kafka_groups.offsets import (
    GroupOffsets,
    has_owner,
    is_automatic,
    is_staged,
    is_unused,
)
from node.delivery.kafka_groups.term import STEP_S, CoordinatorTerm
from node.store.metadata.topics.model import Subscription, Topic

_PROBE_S = 1.0


class GroupRemoval:
    """Deletes subscriptions first and the record last, so that a retry finds what is left."""

    def __init__(self, offsets: GroupOffsets, commits: GroupCommits) -> None:
        self._offsets = offsets
        self._commits = commits

    async def delete_group(self, term: CoordinatorTerm, group: HostedGroup) -> None:
        if not group.exists:
            raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND)
        if group.machine.members:
            raise GroupRefused(GroupError.NON_EMPTY_GROUP)
        deadline = Deadline(STEP_S)
        with _exclusively(group):
            found = self._subscriptions(group, group.topics)
            offsets = await ask_each(
                found, lambda one: self._offsets.read_all(*one, Deadline(_PROBE_S))
            )
            if any(map(has_owner, offsets)):
                raise GroupRefused(GroupError.NON_EMPTY_GROUP, "it has native consumers")
            if any(map(is_staged, offsets)):
                raise GroupRefused(GroupError.NON_EMPTY_GROUP, "it has an open transaction")
            await term.confirm(deadline)
            await ask_each(found, lambda one: self._offsets.delete(one[1], deadline))
            await group.delete(deadline)
            group.machine.forget_promises()

    async def delete_offsets(
        self, term: CoordinatorTerm, group: HostedGroup, names: Sequence[PartitionName]
    ) -> Failures:
        """Also deletes a subscription that has no offset left, since it would hold records back."""
        if not group.exists:
            raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND)
        if group.machine.members and group.machine.protocol_type != CONSUMER_PROTOCOL_TYPE:
            raise GroupRefused(GroupError.NON_EMPTY_GROUP)
        failures, active = self._commits.unknown_partitions(names), group.machine.active_topics()
        for name in names:
            if name[0] in active:
                failures.setdefault(name, GroupRefused(GroupError.GROUP_SUBSCRIBED_TO_TOPIC))
        stored = {
            name: CommittedOffset()
            for name in names
            if name not in failures and self._offsets.find(group.key, name[0])
        }
        for name, why in (await self._commits.write(term, group, stored)).items():
            is_native = isinstance(why, GroupRefused) and why.error is GroupError.UNKNOWN_MEMBER_ID
            failures[name] = (
                GroupRefused(GroupError.GROUP_SUBSCRIBED_TO_TOPIC) if is_native else why
            )
        await self._delete_unused(term, group, {topic for topic, _ in stored})
        return failures

    async def clean_up(self, term: CoordinatorTerm, group: HostedGroup) -> None:
        """Deletes an empty group's subscriptions without offsets, and the group if that is all."""
        await self._delete_unused(term, group, group.topics)
        is_needed = any(self._offsets.is_kept(group.key, name) for name in group.topics)
        if not is_needed and group.machine.is_idle and group.users == 1:
            with _exclusively(group):
                await group.delete(Deadline(STEP_S))

    async def _delete_unused(
        self, term: CoordinatorTerm, group: HostedGroup, topics: set[str]
    ) -> None:
        """Leaves a subscription alone if an operator has set it up, or if another request to the
        group is running."""
        for topic, row in self._subscriptions(group, topics):
            if not is_automatic(row):
                continue
            if not is_unused(await self._offsets.read_all(topic, row, Deadline(_PROBE_S))):
                continue
            if group.users > 1 or topic.name in group.machine.active_topics():
                continue
            with _exclusively(group):
                deadline = Deadline(STEP_S)
                # A commit may have come and gone during the first look.
                if is_unused(await self._offsets.read_all(topic, row, deadline)):
                    await term.confirm(deadline)
                    await self._offsets.delete(row, deadline)

    def _subscriptions(
        self, group: HostedGroup, topics: set[str]
    ) -> list[tuple[Topic, Subscription]]:
        return [found for name in sorted(topics) if (found := self._offsets.find(group.key, name))]


@contextmanager
def _exclusively(group: HostedGroup) -> Iterator[None]:
    """Makes other requests to the group retry meanwhile."""
    if group.users > 1:
        raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
    group.is_deleting = True
    try:
        yield
    finally:
        group.is_deleting = False
