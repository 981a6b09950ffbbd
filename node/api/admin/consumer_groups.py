"""Implements ListConsumerGroups and DescribeConsumerGroup.

They read the groups' saved records, so any node answers without the coordinator, and an
idle group is not loaded. A caller sees the topics on which it may describe the group's
subscription, and the members that read those topics.

A group's record in the catalog may be only a summary. The full record, with the members, is then in
an internal partition, from which `groups.records` reads it.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass

from node.api.admin.statistics import AdminStatistics
from node.base.rpc import paging
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import paced
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.kafka_groups.model import GroupState, GroupType
from node.delivery.subscriptions.service import AdminSubscriptions
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.objects.group_records import has_members, stored_group, stored_keys
from node.store.metadata.topics.model import SubscriptionKind
from node.store.metadata.topics.names import escape, unescape
from node.v1.groups_pb2 import GroupMemberRecord, GroupRecord
from quorumq.v1 import admin_pb2 as pb


@dataclass(eq=False, repr=False)
class AdminConsumerGroups:
    """Reports on Kafka consumer groups. A `key` is the escaped name of a group."""

    access: CatalogAccess
    subscriptions: AdminSubscriptions
    statistics: AdminStatistics
    groups: CoordinatorLocator

    async def list_groups(
        self, request: pb.ListConsumerGroupsRequest, call: Call
    ) -> pb.ListConsumerGroupsResponse:
        size = paging.page_size(request.page_size)
        after = paging.after_of(request.page_token)
        await self.access.fresh(Deadline(FRESH_S))
        keys = stored_keys(self.access.catalog)
        later_keys = keys[bisect_right(keys, after or "") :]
        search_text = request.name_contains.lower()
        response = pb.ListConsumerGroupsResponse()
        async for key in paced(later_keys):
            info = self._matching(key, search_text, call)
            if info is None:
                continue
            if len(response.groups) == size:
                response.next_page_token = paging.token_of(response.groups[-1].subscription)
                break
            response.groups.append(info)
        await self._update_from_full_records(response, call)
        if request.with_lag and response.groups:
            await self._add_lag(response, call)
        return response

    def _matching(self, key: str, search_text: str, call: Call) -> pb.ConsumerGroupInfo | None:
        """Returns the caller's view of a group, if it is visible and its name contains the text."""
        # Most names follow from their keys, which saves decoding the records that do not match.
        name = unescape(key) if search_text else None
        if name and search_text not in name.lower():
            return None
        visible = self._visible(key, call)
        if visible is None:
            return None
        _, info = visible
        return info if search_text in info.name.lower() else None

    async def _update_from_full_records(
        self, response: pb.ListConsumerGroupsResponse, call: Call
    ) -> None:
        keys = [group.subscription for group in response.groups]
        records = await self.groups.records(keys, Deadline.of(call))
        async for group in paced(response.groups):
            if visible := self._visible(group.subscription, call, records.get(group.subscription)):
                _, info = visible
                group.CopyFrom(info)

    async def describe_group(
        self, request: pb.DescribeConsumerGroupRequest, call: Call
    ) -> pb.DescribeConsumerGroupResponse:
        key = escape(request.name)
        await self.access.fresh(Deadline(FRESH_S))
        records = await self.groups.records([key], Deadline.of(call))
        if (found := self._visible(key, call, records.get(key))) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"no consumer group {request.name!r}")
        record, info = found
        response = pb.DescribeConsumerGroupResponse(group=info)
        response.members.extend(_member(one, info) for one in _members(record, info))

        async def describe(topic: str) -> pb.DescribeSubscriptionResponse:
            wanted = pb.DescribeSubscriptionRequest(topic=topic, name=key)
            return await self.subscriptions.describe_subscription(wanted, call)

        for topic, answer in zip(info.topics, await ask_all(info.topics, describe), strict=True):
            if isinstance(answer, RequestRefused):
                response.topics.add(topic=topic, error=answer.error)
            else:
                response.topics.add(topic=topic, partitions=answer.partitions)
        partitions = [one for topic in response.topics for one in topic.partitions]
        has_errors = any(one.HasField("error") for one in (*response.topics, *partitions))
        has_no_offsets = bool(partitions) and all(one.has_no_offset for one in partitions)
        response.group.has_no_offsets = has_no_offsets
        if not (has_errors or has_no_offsets):
            response.group.lag_records = sum(map(_lag, partitions))
        return response

    def _visible(
        self, key: str, call: Call, record: GroupRecord | None = None
    ) -> tuple[GroupRecord, pb.ConsumerGroupInfo] | None:
        """Returns a group's record and the caller's view of it, or None if missing or hidden."""
        record = record or stored_group(self.access.catalog, key)
        if record is None:
            return None
        topics = [
            topic
            for topic in record.topics
            if self._has_subscription(record, key, topic) and call.may_list(topic, key)
        ]
        if not topics and not call.may_list(None, key):
            return None
        info = pb.ConsumerGroupInfo(
            name=record.name or unescape(key) or key,
            subscription=key,
            type=GroupType(record.type).name.lower(),
            state=_state(record).value,
            protocol_type=record.protocol_type,
            protocol=record.protocol,
            generation=max(0, record.generation),
            topics=topics,
        )
        omits_members = not record.members and has_members(record)
        if not omits_members:
            info.member_count = len(_members(record, info))
        return record, info

    def _has_subscription(self, record: GroupRecord, key: str, name: str) -> bool:
        """Returns whether the topic `name` still has a subscription of the group's kind."""
        if (topic := self.access.catalog.topic_by_name(name)) is None:
            return False
        row = self.access.catalog.subscription_by_name(topic.number, key)
        is_share_group = GroupType(record.type) is GroupType.SHARE
        return row is not None and (row.kind is SubscriptionKind.QUEUE) == is_share_group

    async def _add_lag(self, response: pb.ListConsumerGroupsResponse, call: Call) -> None:
        """Takes the lag from the shared sample, because a page can span thousands of partitions."""
        keys = {group.subscription for group in response.groups}
        try:
            sampled = await self.statistics.subscriptions_named(keys, call)
        except RequestRefused:
            return  # The groups are worth listing without their lag.
        complete = {(one.topic, one.name): one for one in sampled if not one.is_partial}
        for group in response.groups:
            subscriptions = [(topic, group.subscription) for topic in group.topics]
            if all(names in complete for names in subscriptions):
                figures = [complete[names] for names in subscriptions]
                group.has_no_offsets = bool(figures) and all(one.has_no_offsets for one in figures)
                if not group.has_no_offsets:
                    group.lag_records = sum(map(_lag, figures))


def _lag(figures: pb.SubscriptionPartition | pb.SubscriptionStatistics) -> int:
    """Only the queue of a share group has leased records."""
    return figures.backlog_records + figures.leased_records


def _state(record: GroupRecord) -> GroupState:
    if not has_members(record):
        return GroupState.EMPTY
    if record.has_members:  # Only a summary has this flag, so the full record could not be read.
        return GroupState.UNKNOWN
    if record.state:
        return GroupState(record.state)
    return GroupState.STABLE if record.is_stable else GroupState.JOINING


def _members(record: GroupRecord, info: pb.ConsumerGroupInfo) -> list[GroupMemberRecord]:
    """Returns the members that read a topic that the caller may see, or no topic at all."""
    visible = set(info.topics)
    return [one for one in record.members if not one.topics or not visible.isdisjoint(one.topics)]


def _member(member: GroupMemberRecord, info: pb.ConsumerGroupInfo) -> pb.ConsumerGroupMember:
    return pb.ConsumerGroupMember(
        member_id=member.member_id,
        instance_id=member.instance_id,
        client_id=member.client_id,
        client_host=member.client_host,
        assignment=[
            pb.ConsumerGroupAssignment(
                topic=one.topic, partitions=sorted(n for n in one.partitions if n >= 0)
            )
            for one in member.assignment.topics
            if one.topic in info.topics
        ],
    )
