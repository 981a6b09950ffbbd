"""Serves the requests that commit and fetch the offsets of a Kafka group.

The coordinator checks that the caller is a current member. Each offset is stored in the partition
that it refers to (see `offsets`). A write carries the coordinator's epoch and a sequence number, by
which the partition ignores late writes.

A *term* is the period in which this node coordinates the group, and `term.store.confirm` raises if
another node has taken over. A `PartitionName` is a topic's name and a partition number.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import (
    CommittedOffset,
    GroupError,
    GroupRefused,
    MemberClaim,
    PartitionName,
)
from node.delivery.kafka_groups.offsets import GroupOffsets, leader_epoch_of, used_by_others
from node.delivery.kafka_groups.terms import STEP_S, CoordinatorTerm
from node.partition.commands import POSITION_METADATA_BYTES_MAX, TransactionRef
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.protection_checks import refusal_by
from node.store.metadata.read_only import read_only_refusal
from node.store.metadata.topics.model import SubscriptionKind
from node.store.replica.codec import encode_transaction
from node.v1.groups_pb2 import GroupOffset, GroupOffsetRequest

Failure = GroupRefused | RequestRefused
Offsets = Mapping[PartitionName, CommittedOffset]
Failures = dict[PartitionName, Failure]
# Makes partitions participants of a transaction.
Enlist = Callable[[Sequence[PartitionName]], Awaitable[TransactionRef]]


class GroupCommits:
    """Commits and fetches offsets for the groups that this node coordinates."""

    def __init__(self, router: PartitionRouter, offsets: GroupOffsets) -> None:
        self._router = router
        self._offsets = offsets

    async def commit(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        claim: MemberClaim,
        offsets: Offsets,
        principal: str,
        enlist: Enlist | None = None,
        *,
        is_reset: bool = False,
        is_seek: bool = False,
    ) -> Failures:
        """Commits offsets for the member that `claim` names, and returns the partitions that
        failed.

        With `enlist`, the offsets are staged: they take effect when the transaction commits.
        `is_seek` says that the caller has not consumed up to them, which a protection refuses.
        """
        failures = self.unwritable_partitions(offsets)
        if is_seek:
            failures = await self._protected_skips(term, group, offsets) | failures
        if len(failures) == len(offsets):
            return failures
        try:
            writable = (name for name in offsets if name not in failures)
            _check_member(group, claim, writable, term.now_ms, is_staging=enlist is not None)
        except GroupRefused as refused:
            return dict.fromkeys(offsets, refused) | failures
        for name, committed in offsets.items():
            if len(committed.metadata.encode()) > POSITION_METADATA_BYTES_MAX:
                failures.setdefault(name, GroupRefused(GroupError.OFFSET_METADATA_TOO_LARGE))
        valid = {name: offset for name, offset in offsets.items() if name not in failures}
        topics = list(dict.fromkeys(topic for topic, _ in valid))
        with group.claim(topics, principal):
            group.use(topics)
            if enlist is not None:
                return failures | await self._stage(term, group, valid, enlist)
            group.committed_topics.update(
                topic for (topic, _), committed in valid.items() if committed.offset >= 0
            )
            return failures | await self.write(term, group, valid, is_reset=is_reset)

    async def _protected_skips(
        self, term: CoordinatorTerm, group: HostedGroup, offsets: Offsets
    ) -> Failures:
        """Refuses all offsets in protected topics if any of them would move forward."""
        protections = self._offsets.protections(group.key, {topic for topic, _ in offsets})
        names = [name for name in offsets if name[0] in protections]
        if not names:
            return {}
        stored, _ = await self.fetch(term, group, names)
        positions = {name: max(0, stored.get(name, CommittedOffset()).offset) for name in names}
        if all(offsets[name].offset <= positions[name] for name in names):
            return {}
        consequence = "these offsets would skip records"
        return {name: refusal_by(protections[name[0]], consequence) for name in names}

    async def write(
        self, term: CoordinatorTerm, group: HostedGroup, offsets: Offsets, *, is_reset: bool = False
    ) -> Failures:
        """Writes offsets without checking membership. No earlier write can overwrite them."""
        deadline = Deadline(STEP_S)
        template = GroupOffsetRequest(sequence=term.next_sequence(), is_reset=is_reset)
        with group.committing():
            await group.save(deadline)
            await term.store.confirm(deadline)
            return await self._write_all(term, group, offsets, template, deadline)

    async def _stage(
        self, term: CoordinatorTerm, group: HostedGroup, offsets: Offsets, enlist: Enlist
    ) -> Failures:
        """Writes offsets that take effect when the transaction of `enlist` commits."""
        if not offsets:
            return {}
        deadline = Deadline(STEP_S)
        template = GroupOffsetRequest(sequence=term.next_sequence())
        with group.committing():
            template.transaction = encode_transaction(await enlist(list(offsets)))
            await group.save(deadline)
            failures = await self._write_all(term, group, offsets, template, deadline)
        # A later coordinator could have given a partition to another member, who found nothing
        # staged there. The client must then ask that coordinator, which refuses it.
        await term.store.confirm(deadline)
        return failures

    async def _write_all(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        offsets: Offsets,
        template: GroupOffsetRequest,
        deadline: Deadline,
    ) -> Failures:
        """Sends each offset to its partition, together with the fields of `template`."""
        subscription_ids = await self._subscription_ids(group, offsets, deadline)

        async def write_one(name: PartitionName) -> GroupOffset | Failure:
            topic_name, _ = name
            id_or_failure = subscription_ids[topic_name]
            if not isinstance(id_or_failure, str):
                return id_or_failure
            committed = offsets[name]
            request = GroupOffsetRequest(subscription_id=id_or_failure)
            request.MergeFrom(template)
            request.offset = committed.offset
            request.metadata = committed.metadata
            if committed.leader_epoch != NO_LEADER_EPOCH:
                request.leader_epoch = committed.leader_epoch
            try:
                return await self._write(term, self._raft_group_id(name), request, deadline)
            except GroupRefused as refused:
                return refused

        answers = await ask_all(list(offsets), write_one, comes_last=self._lacks_leader)
        results = zip(offsets, answers, strict=True)
        return {name: answer for name, answer in results if not isinstance(answer, GroupOffset)}

    async def fetch(
        self, term: CoordinatorTerm, group: HostedGroup, names: Sequence[PartitionName]
    ) -> tuple[dict[PartitionName, CommittedOffset], Failures]:
        """Returns the offsets that exist, or that a transaction has staged.

        While the group has members, it also returns a failure for each partition that belongs to
        other kinds of consumers. A member does not read a partition whose offset it cannot fetch.
        """
        if group.commits:
            # A partition's new owner must see what its previous owner was allowed to commit.
            await asyncio.wait(list(group.commits))
        deadline = Deadline(STEP_S)
        conflicts: Failures = {}
        no_offset = CommittedOffset()

        async def read(name: PartitionName) -> CommittedOffset:
            topic_name, partition = name
            stream = self._offsets.find(group.key, topic_name)
            if group.machine.members and self._offsets.find(
                group.key, topic_name, SubscriptionKind.QUEUE
            ):
                conflicts[name] = used_by_others(group.key, topic_name)
            if stream is None:
                return no_offset
            topic, subscription = stream
            if not 0 <= partition < topic.partitions:
                return no_offset
            stored = await self._offsets.read(topic.group_ids[partition], subscription, deadline)
            if stored.has_owner and group.machine.members:
                conflicts[name] = used_by_others(group.key, topic_name)
                return no_offset
            is_stable = not stored.is_staged
            epoch = leader_epoch_of(stored)
            return CommittedOffset(stored.offset, stored.metadata, is_stable, epoch)

        async def read_or_first(name: PartitionName) -> CommittedOffset:
            """Without an offset, a client starts at the end by default, and then commits that."""
            committed = await read(name)
            is_needed = committed == no_offset and name not in conflicts
            is_protected = is_needed and self._offsets.backlog_protection(group.key, name[0])
            if is_protected and not self.unwritable_partitions([name]):
                first = await self._offsets.first_offset(self._raft_group_id(name), deadline)
                return CommittedOffset(first)
            return committed

        offsets = {}
        answers = await ask_all(names, read_or_first, comes_last=self._lacks_leader)
        for name, answer in zip(names, answers, strict=True):
            if isinstance(answer, RequestRefused):
                if answer.reason != "TOPIC_NOT_FOUND":
                    # Clients expect no error about a partition's leader here.
                    raise GroupRefused(GroupError.NOT_COORDINATOR, str(answer))
            elif answer != no_offset:
                offsets[name] = answer
        # A deposed coordinator may not know a subscription, and would report no offsets.
        await term.store.confirm(deadline)
        return offsets, conflicts

    def partitions_of(self, topic_names: Iterable[str]) -> list[PartitionName]:
        topics = map(self._router.catalog.topic_by_name, topic_names)
        return [(topic.name, n) for topic in topics if topic for n in range(topic.partitions)]

    def unwritable_partitions(self, names: Iterable[PartitionName]) -> Failures:
        unknown = GroupRefused(GroupError.UNKNOWN_TOPIC_OR_PARTITION)
        catalog = self._router.catalog
        failures: Failures = {}
        for topic_name, partition in names:
            topic = catalog.topic_by_name(topic_name)
            if topic is None or not 0 <= partition < topic.partitions:
                failures[topic_name, partition] = unknown
            elif (refusal := read_only_refusal(catalog, topic.number)) is not None:
                failures[topic_name, partition] = refusal
        return failures

    async def _subscription_ids(
        self, group: HostedGroup, names: Iterable[PartitionName], deadline: Deadline
    ) -> dict[str, str | Failure]:
        """Returns the id of the group's subscription by topic, and creates missing ones."""

        async def ensure(topic_name: str) -> str | GroupRefused:
            is_new = self._offsets.find(group.key, topic_name) is None
            try:
                topic, subscription = await self._offsets.ensure(group.key, topic_name, deadline)
            except GroupRefused as refused:
                return refused
            if is_new:
                # A partition without a leader must leave time for the commit to the others.
                await self._offsets.create_positions(
                    topic, subscription, Deadline(deadline.left_s() / 4)
                )
            return subscription.subscription_id

        topics = list(dict.fromkeys(topic for topic, _ in names))
        return dict(zip(topics, await ask_all(topics, ensure), strict=True))

    async def _write(
        self,
        term: CoordinatorTerm,
        raft_group_id: int,
        request: GroupOffsetRequest,
        deadline: Deadline,
    ) -> GroupOffset:
        """Writes one offset, and repeats the write if the term's epoch has to be raised."""
        while True:
            request.epoch = term.epoch
            answer = await self._offsets.write(raft_group_id, request, deadline)
            if answer.has_owner:
                text = "a native consumer has the partition"
                raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID, text)
            if answer.epoch <= request.epoch:
                return answer
            await term.store.confirm(deadline)
            # This node still leads, so the higher epoch is from before a forced recovery of the
            # controller, which can make terms repeat.
            if answer.epoch > term.epoch:
                term.epoch = answer.epoch + 1

    def _raft_group_id(self, name: PartitionName) -> int:
        topic_name, partition = name
        if (topic := self._router.catalog.topic_by_name(topic_name)) is None:
            raise GroupRefused(GroupError.UNKNOWN_TOPIC_OR_PARTITION)
        return self._router.group_id(topic, partition)

    def _lacks_leader(self, name: PartitionName) -> bool:
        topic_name, partition = name
        topic = self._router.catalog.topic_by_name(topic_name)
        return topic is not None and self._router.lacks_leader(topic, partition)


def _check_member(
    group: HostedGroup,
    claim: MemberClaim,
    partitions: Iterable[PartitionName],
    now_ms: int,
    *,
    is_staging: bool,
) -> None:
    """Raises GroupRefused unless the caller may commit offsets of these partitions."""
    claims_membership = claim.generation >= 0  # A client that has not joined sends -1.
    if claims_membership and not group.exists:
        raise GroupRefused(GroupError.ILLEGAL_GENERATION)
    if is_staging:
        group.machine.check_staging(claim, now_ms)
    else:
        group.machine.check_commit(claim, now_ms)
    if isinstance(group.machine, ConsumerGroupMachine):
        group.machine.check_partitions(claim, partitions)
        if is_staging:
            group.machine.check_holders(claim, partitions)
