"""Reads the saved members of groups from any node, for display. It needs no coordinator."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.runners import PacedItems
from node.store.metadata.coordinator_placement import group_among
from node.store.metadata.objects.group_records import active_group, members_in, stored_group
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.topics.model import GROUPS_TOPIC, Subscription, Topic
from node.store.replica.local import LocalReplica
from node.v1.group_rows_pb2 import GroupKeys, GroupRecords
from node.v1.groups_pb2 import STORED_GROUP_TYPE_SHARE, GroupMemberRecord, GroupRecord
from quorumq.channel import Kind, method

# A view is more useful without members than late.
_WAIT_S = 1.0
_GROUPS_PER_TURN = 50


def record_of_rows(rows: Mapping[int, bytes]) -> GroupRecord:
    record = GroupRecord.FromString(rows[0])
    for number in sorted(rows)[1:]:
        record.members.add().ParseFromString(rows[number])
    return record


async def records_here(local: LocalReplica, request: GroupKeys) -> GroupRecords:
    response = GroupRecords()
    async for key in PacedItems(request.keys, _GROUPS_PER_TURN):
        if rows := local.store.machine.group_rows.groups.get(key):
            record = record_of_rows(rows)
            for member in record.members:
                member.ClearField("protocols")
                member.assignment.ClearField("data")
            response.records[key].CopyFrom(record)
    return response


READ_RECORDS = PartitionOperation(
    method("group.read_records", Kind.UNARY, GroupKeys, GroupRecords), records_here, relays=True
)


async def saved_records(
    router: PartitionRouter, keys: Iterable[str], deadline: Deadline
) -> dict[str, GroupRecord]:
    """Returns the records of the groups that exist, which the caller must not modify. One that
    says `has_members` lacks them, because its partition has not answered."""
    catalog = router.catalog
    records = {
        key: record
        async for key in PacedItems(list(keys), _GROUPS_PER_TURN)
        if (record := stored_group(catalog, key)) is not None
    }
    asked: dict[int, GroupKeys] = {}
    if (topic := catalog.internal_topic(GROUPS_TOPIC)) is not None:
        for key, record in records.items():
            if record.has_members or record.members:
                asked.setdefault(group_among(topic.group_ids, key), GroupKeys()).keys.append(key)
    within = Deadline(min(_WAIT_S, deadline.left_s()))

    async def ask(group_id: int) -> GroupRecords:
        return await router.ask(group_id, READ_RECORDS, asked[group_id], within)

    for answer in await ask_all(list(asked), ask):
        if not isinstance(answer, RequestRefused):
            records.update(answer.records)
    return records


async def subscription_members(
    router: PartitionRouter, topic: Topic, subscription: Subscription
) -> list[tuple[GroupMemberRecord, list[int]]]:
    """Returns the members that consume through a subscription, each with its partitions."""
    if active_group(router.catalog, topic, subscription) is None:
        return []
    records = await saved_records(router, [subscription.name], Deadline(_WAIT_S))
    return members_in(records.get(subscription.name), topic)


def local_readers(local: LocalReplica) -> Iterator[tuple[str, dict[str, list[str]]]]:
    """Yields the key of each consumer group in an internal partition, and the ids of its members
    by topic. The caller may wait between two groups."""
    groups = local.store.machine.group_rows.groups
    for key in list(groups):
        record = record_of_rows(groups[key]) if key in groups else None
        if record is not None and record.type != STORED_GROUP_TYPE_SHARE:
            readers: dict[str, list[str]] = {}
            for member in record.members:
                for topic in member.topics:
                    readers.setdefault(topic, []).append(member.member_id)
            yield key, readers
