"""Reads and moves the start offsets of Kafka's share groups.

A share group has a queue subscription on each topic. Its start offset in a partition is the first
offset that the queue has not settled, and moving it is a seek.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all, ask_each
from node.delivery.kafka_groups.commits import Failures, GroupCommits
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import GroupError, GroupRefused, GroupType, PartitionName
from node.delivery.kafka_groups.removal import exclusively
from node.delivery.kafka_groups.share_group import ShareGroupMachine
from node.delivery.kafka_groups.share_queues import QueueAdmin, ShareQueues
from node.delivery.kafka_groups.terms import STEP_S, CoordinatorTerm
from quorumq.v1 import admin_pb2 as pb

type CheckSeek = Callable[[pb.SeekRequest], Awaitable[None]]  # It raises RequestRefused.


class ShareOffset(NamedTuple):
    """All records below `start` are settled, and `lag` records above it are not."""

    start: int = -1
    lag: int = -1


@dataclass(eq=False, repr=False)
class ShareOffsets:
    """Serves the admin requests on the coordinator, which knows whether a group has members."""

    _queues: ShareQueues
    _subscriptions: QueueAdmin
    _commits: GroupCommits

    async def describe(
        self, group: HostedGroup, topics: Iterable[str], call: Call
    ) -> dict[PartitionName, ShareOffset | RequestRefused]:
        """Returns all partitions of those topics on which the group has a queue."""
        is_shared = group.group_type is GroupType.SHARE
        names = [name for name in topics if is_shared and name in group.topics]
        answers = await ask_all(names, lambda name: self._progress(group, name, call))
        offsets: dict[PartitionName, ShareOffset | RequestRefused] = {}
        for name, answer in zip(names, answers, strict=True):
            if isinstance(answer, RequestRefused):
                if answer.reason in ("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND"):
                    continue
                raise answer
            if not group.is_kept(name):
                continue
            for progress in answer.partitions:
                offsets[name, progress.partition] = (
                    RequestRefused.from_error(progress.error)
                    if progress.HasField("error")
                    else ShareOffset(
                        progress.ack_floor, progress.backlog_records + progress.leased_records
                    )
                )
        return offsets

    async def alter(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        starts: Mapping[PartitionName, int],
        principal: str,
        call: Call,
        check: CheckSeek,
    ) -> Failures:
        """Creates the group and its queues if they are missing, and forgets what was delivered and
        settled from the new offsets on. Returns the partitions that failed."""
        failures = self._commits.unwritable_partitions(starts)
        by_topic: dict[str, dict[int, int]] = {}
        for (name, partition), start in starts.items():
            if (name, partition) not in failures:
                by_topic.setdefault(name, {})[partition] = start
        if group.machine_to_join(ShareGroupMachine, term.now_ms).members:
            raise GroupRefused(GroupError.NON_EMPTY_GROUP, "the group has members")

        async def alter_topic(name: str) -> Failures:
            try:
                return await self._move(group, name, by_topic[name], call, check)
            except (GroupRefused, RequestRefused) as refused:
                return {(name, partition): refused for partition in by_topic[name]}

        with exclusively(group), group.claim(list(by_topic), principal):
            group.use(by_topic)
            await group.save(Deadline(STEP_S))
            await term.store.confirm(Deadline(STEP_S))
            for failed in await ask_each(list(by_topic), alter_topic):
                failures |= failed
        return failures

    async def _move(
        self, group: HostedGroup, name: str, starts: Mapping[int, int], call: Call, check: CheckSeek
    ) -> Failures:
        deadline = Deadline(STEP_S)
        topic, subscription = await self._queues.ensure(group.key, name, deadline)
        await self._queues.begin(topic, subscription, deadline)
        progress = (await self._progress(group, name, call)).partitions
        request = pb.SeekRequest(topic=name, subscription=group.key, allow_data_loss=True)
        failures = Failures()
        for partition, start in starts.items():
            current = progress[partition]
            if current.HasField("error"):
                failures[name, partition] = RequestRefused.from_error(current.error)
            elif 0 <= start <= current.next_offset:
                request.partitions.add(partition=partition, start={"offset": start})
            else:
                text = f"the start offset must be from 0 to {current.next_offset}"
                failures[name, partition] = RequestRefused("OFFSET_OUT_OF_RANGE", text)
        if request.partitions:
            await check(request)
            await self._subscriptions.seek(request, call)
        return failures

    async def _progress(
        self, group: HostedGroup, name: str, call: Call
    ) -> pb.DescribeSubscriptionResponse:
        request = pb.DescribeSubscriptionRequest(topic=name, name=group.key)
        return await self._subscriptions.describe_subscription(request, call)
