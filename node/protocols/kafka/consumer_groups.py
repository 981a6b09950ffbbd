"""Serves the heartbeats and descriptions of consumer groups (KIP-848) and share groups (KIP-932).

In both, the coordinator assigns the partitions, and a member joins, stays and leaves with its
heartbeats. A null field of a heartbeat means that its value has not changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from node.api.broker import BrokerApi
from node.api.topics.groups import (
    ASSIGNORS,
    AWAY_EPOCH,
    GROUP_TOPICS_MAX,
    JOIN_EPOCH,
    Assignment,
    ConsumerGroupMachine,
    EpochGroup,
    EpochMember,
    GroupError,
    GroupHeartbeat,
    GroupRefused,
    HeartbeatAnswer,
    OwnedPartitions,
)
from node.api.topics.share_groups import ShareGroupMachine
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.authorized_operations import group_operations
from node.protocols.kafka.group_errors import FAILURES, error_fields
from node.protocols.kafka.messages import groups as wire
from node.protocols.kafka.names import kafka_name, topic_name, topic_uuid
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute

_ConsumerGroup = wire.ConsumerGroupDescribeResponse.DescribedGroup
_ShareGroup = wire.ShareGroupDescribeResponse.DescribedGroup
_CLASSIC_MEMBER = 0
_CONSUMER_MEMBER = 1
_invalid = partial(GroupRefused, GroupError.INVALID_REQUEST)


class KafkaConsumerGroups(KafkaModule):
    """Translates the requests of both types of group, which differ mainly in their fields."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.ConsumerGroupHeartbeatRequest, 0, 1, self._consumer_heartbeat)
        yield KafkaRoute(wire.ConsumerGroupDescribeRequest, 0, 1, self._describe_consumer_groups)
        yield KafkaRoute(wire.ShareGroupHeartbeatRequest, 1, 1, self._share_heartbeat)
        yield KafkaRoute(wire.ShareGroupDescribeRequest, 1, 1, self._describe_share_groups)

    async def _consumer_heartbeat(self, call: KafkaCall, request: Any) -> Any:
        beat = partial(self._groups.beat, machine=ConsumerGroupMachine, spelling=kafka_name)
        try:
            _check_consumer(request, call.version)
            heartbeat = await _consumer_heartbeat_of(call, request)
            answer, interval_ms = await beat(request.group_id, heartbeat, call.context)
        except FAILURES as why:
            return wire.ConsumerGroupHeartbeatResponse(**error_fields(call, why))
        return _heartbeat_response(wire.ConsumerGroupHeartbeatResponse, answer, interval_ms)

    async def _share_heartbeat(self, call: KafkaCall, request: Any) -> Any:
        beat = partial(self._groups.beat, machine=ShareGroupMachine, spelling=kafka_name)
        opener = self._api.share_groups.opener
        try:
            _check_share(request)
            asked = await _heartbeat_of(call, request)
            answer, interval_ms = await beat(request.group_id, asked, call.context, opener=opener)
        except FAILURES as why:
            return wire.ShareGroupHeartbeatResponse(**error_fields(call, why))
        return _heartbeat_response(wire.ShareGroupHeartbeatResponse, answer, interval_ms)

    async def _describe_consumer_groups(self, call: KafkaCall, request: Any) -> Any:
        groups = await _described_groups(self._api, call, request, ConsumerGroupMachine)
        return wire.ConsumerGroupDescribeResponse(groups=groups)

    async def _describe_share_groups(self, call: KafkaCall, request: Any) -> Any:
        groups = await _described_groups(self._api, call, request, ShareGroupMachine)
        return wire.ShareGroupDescribeResponse(groups=groups)


def _check_consumer(request: Any, version: int) -> None:
    epoch = request.member_epoch
    # From version 1 on, a member chooses its id itself, so that a repeated join is recognized.
    if not request.member_id.strip() and (version >= 1 or epoch != JOIN_EPOCH):
        raise _invalid("the member id is empty")
    ids = request.group_id, request.instance_id, request.rack_id
    if any(text is not None and not text.strip() for text in ids):
        raise _invalid("the group id, the instance id or the rack is empty")
    if epoch < AWAY_EPOCH or (epoch == AWAY_EPOCH and request.instance_id is None):
        raise _invalid(f"this member cannot have the epoch {epoch}")
    if epoch == JOIN_EPOCH:
        if request.rebalance_timeout_ms == -1:
            raise _invalid("a join needs a rebalance timeout")
        if request.topic_partitions is None or request.topic_partitions:
            raise _invalid("a join needs an empty list of partitions")
        if request.subscribed_topic_names is None and request.subscribed_topic_regex is None:
            raise _invalid("a join needs topics or a regular expression")
    if request.server_assignor not in (None, *ASSIGNORS):
        text = f"the assignors are {' and '.join(ASSIGNORS)}, not {request.server_assignor[:100]!r}"
        raise GroupRefused(GroupError.UNSUPPORTED_ASSIGNOR, text)


def _check_share(request: Any) -> None:
    ids = request.group_id, request.member_id, request.rack_id
    if any(text is not None and not text.strip() for text in ids):
        raise _invalid("the group id, the member id or the rack is empty")
    if request.member_epoch <= AWAY_EPOCH:
        raise _invalid(f"a member of a share group cannot have the epoch {request.member_epoch}")
    if request.member_epoch == JOIN_EPOCH and not request.subscribed_topic_names:
        raise _invalid("a join needs topics")


async def _consumer_heartbeat_of(call: KafkaCall, request: Any) -> GroupHeartbeat:
    owned = None
    if request.topic_partitions is not None:
        listed = await call.merged((t.topic_id, t.partitions) for t in request.topic_partitions)
        owned = OwnedPartitions(
            {topic: frozenset(numbers) for topic, numbers in listed.items()},
            key=lambda topic: topic_uuid(topic.topic_id),
        )
    timeout_ms = request.rebalance_timeout_ms
    return await _heartbeat_of(
        call,
        request,
        instance_id=request.instance_id,
        rebalance_timeout_ms=None if timeout_ms == -1 else timeout_ms,
        regex=request.subscribed_topic_regex,
        assignor=request.server_assignor,
        owned=owned,
    )


async def _consumer_member(call: KafkaCall, member: EpochMember) -> Any:
    profile = member.profile
    kind = _ConsumerGroup.Member.Assignment
    await pause_if_due()
    # As in Kafka, a partition counts as assigned until the member has given it up.
    held = {topic: frozenset(numbers) for topic, numbers in member.held.items()}
    return _ConsumerGroup.Member(
        member_id=member.member_id,
        instance_id=profile.instance_id,
        rack_id=profile.rack_id,
        member_epoch=member.epoch,
        client_id=profile.client_id,
        client_host=profile.client_host,
        subscribed_topic_names=list(filter(None, map(kafka_name, profile.names))),
        subscribed_topic_regex=profile.regex,
        assignment=_described_assignment(kind, held),
        target_assignment=_described_assignment(kind, member.target),
        member_type=_CLASSIC_MEMBER if member.is_classic else _CONSUMER_MEMBER,
    )


async def _heartbeat_of(call: KafkaCall, request: Any, **consumer_fields: Any) -> GroupHeartbeat:
    return GroupHeartbeat(
        member_id=request.member_id,
        epoch=request.member_epoch,
        rack_id=request.rack_id,
        client_id=call.client_id,
        client_host=call.context.client_host(),
        names=await _subscribed_names(call, request.subscribed_topic_names),
        **consumer_fields,
    )


async def _share_member(call: KafkaCall, member: EpochMember) -> Any:
    profile = member.profile
    await pause_if_due()
    return _ShareGroup.Member(
        member_id=member.member_id,
        rack_id=profile.rack_id,
        member_epoch=member.epoch,
        client_id=profile.client_id,
        client_host=f"/{profile.client_host}",  # Java prints addresses this way.
        subscribed_topic_names=list(filter(None, map(kafka_name, profile.names))),
        assignment=_described_assignment(_ShareGroup.Member.Assignment, member.assigned),
    )


async def _subscribed_names(call: KafkaCall, names: Sequence[str] | None) -> tuple[str, ...] | None:
    """Returns sorted full names. An invalid name is left out, like a topic that never appears."""
    if names is None:
        return None
    distinct = set(names)
    if len(distinct) > GROUP_TOPICS_MAX:
        raise RequestRefused("QUOTA", f"a group can use {GROUP_TOPICS_MAX} topics at most")
    full_names = []
    for name in distinct:
        with suppress(RequestRefused):
            full_names.append(topic_name(name))
    await pause_if_due()
    return tuple(sorted(full_names))


def _heartbeat_response(kind: Any, answer: HeartbeatAnswer, interval_ms: int) -> Any:
    response = kind(
        member_id=answer.member_id, member_epoch=answer.epoch, heartbeat_interval_ms=interval_ms
    )
    if answer.assignment is not None:
        row = kind.Assignment.TopicPartitions
        response.assignment = kind.Assignment(
            topic_partitions=[
                row(topic_id=topic_uuid(topic.topic_id), partitions=sorted(numbers))
                for topic, numbers in sorted(answer.assignment.items())
            ]
        )
    return response


async def _described_groups(
    api: BrokerApi, call: KafkaCall, request: Any, machine: type[EpochGroup]
) -> list[Any]:
    """Returns a description or an error for each group that the request names."""
    kind = _ShareGroup if machine is ShareGroupMachine else _ConsumerGroup
    member_of = _share_member if machine is ShareGroupMachine else _consumer_member
    groups = []
    for name in dict.fromkeys(request.group_ids):
        await pause_if_due()
        try:
            described = await api.groups.describe_epochs(name, machine, call.context)
        except FAILURES as why:
            groups.append(kind(group_id=name, **error_fields(call, why)))
            continue
        group = kind(
            group_id=name,
            group_state=described.state.value,
            group_epoch=described.epoch,
            assignment_epoch=described.assignment_epoch,
            assignor_name=described.assignor,
            members=[await member_of(call, member) for member in described.members],
        )
        if request.include_authorized_operations:
            group.authorized_operations = await group_operations(api, call, name)
        groups.append(group)
    return groups


def _described_assignment(kind: Any, assignment: Assignment) -> Any:
    return kind(
        topic_partitions=[
            kind.TopicPartitions(
                topic_id=topic_uuid(topic.topic_id),
                topic_name=kafka_name(topic.name) or topic.name,
                partitions=sorted(numbers),
            )
            for topic, numbers in sorted(assignment.items())
        ]
    )
