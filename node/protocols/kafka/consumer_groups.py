"""Serves ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from node.api.topics.groups import (
    ASSIGNORS,
    AWAY_EPOCH,
    JOIN_EPOCH,
    ConsumerGroupMachine,
    EpochMember,
    GroupError,
    GroupHeartbeat,
    GroupRefused,
    OwnedPartitions,
)
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.group_errors import FAILURES
from node.protocols.kafka.group_heartbeats import (
    described_assignment,
    described_groups,
    error_fields,
    heartbeat_response,
    subscribed_names,
)
from node.protocols.kafka.messages.groups import (
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
)
from node.protocols.kafka.names import kafka_name, topic_uuid
from node.protocols.kafka.routes import KafkaModule, KafkaRoute

_Group = ConsumerGroupDescribeResponse.DescribedGroup
_CLASSIC_MEMBER, _CONSUMER_MEMBER = 0, 1


class KafkaConsumerGroups(KafkaModule):
    """Translates the protocol of `group.protocol=consumer`."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(ConsumerGroupHeartbeatRequest, 0, 1, self._heartbeat)
        yield KafkaRoute(ConsumerGroupDescribeRequest, 0, 1, self._describe)

    async def _heartbeat(self, call: KafkaCall, request: Any) -> Any:
        try:
            _check(request, call.version)
            answer, interval_ms = await self._groups.beat(
                request.group_id,
                await _heartbeat_of(call, request),
                call.context,
                machine=ConsumerGroupMachine,
                spelling=kafka_name,
            )
        except FAILURES as why:
            return ConsumerGroupHeartbeatResponse(**error_fields(call, why))
        return heartbeat_response(ConsumerGroupHeartbeatResponse, answer, interval_ms)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        groups = await described_groups(
            self._api, call, request, ConsumerGroupMachine, _Group, _member
        )
        return ConsumerGroupDescribeResponse(groups=groups)


def _check(request: Any, version: int) -> None:
    if (problem := _problem(request, version)) is not None:
        raise GroupRefused(GroupError.INVALID_REQUEST, problem)
    if request.server_assignor not in (None, *ASSIGNORS):
        text = f"the assignors are {' and '.join(ASSIGNORS)}, not {request.server_assignor[:100]!r}"
        raise GroupRefused(GroupError.UNSUPPORTED_ASSIGNOR, text)


def _problem(request: Any, version: int) -> str | None:
    epoch = request.member_epoch
    # From version 1 on, a member chooses its id itself, so that a repeated join is recognized.
    if not request.member_id.strip() and (version >= 1 or epoch != JOIN_EPOCH):
        return "the member id is empty"
    ids = request.group_id, request.instance_id, request.rack_id
    if any(text is not None and not text.strip() for text in ids):
        return "the group id, the instance id or the rack is empty"
    if epoch < AWAY_EPOCH or (epoch == AWAY_EPOCH and request.instance_id is None):
        return f"this member cannot have the epoch {epoch}"
    if epoch != JOIN_EPOCH:
        return None
    if request.rebalance_timeout_ms == -1:
        return "a join needs a rebalance timeout"
    if request.topic_partitions is None or request.topic_partitions:
        return "a join needs an empty list of partitions"
    if request.subscribed_topic_names is None and request.subscribed_topic_regex is None:
        return "a join needs topics or a regular expression"
    return None


async def _heartbeat_of(call: KafkaCall, request: Any) -> GroupHeartbeat:
    owned = None
    if request.topic_partitions is not None:
        listed = await call.merged((t.topic_id, t.partitions) for t in request.topic_partitions)
        owned = OwnedPartitions(
            {topic: frozenset(numbers) for topic, numbers in listed.items()},
            key=lambda topic: topic_uuid(topic.topic_id),
        )
    timeout_ms = request.rebalance_timeout_ms
    return GroupHeartbeat(
        member_id=request.member_id,
        epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        client_id=call.client_id,
        client_host=call.context.client_host(),
        rebalance_timeout_ms=None if timeout_ms == -1 else timeout_ms,
        names=await subscribed_names(call, request.subscribed_topic_names),
        regex=request.subscribed_topic_regex,
        assignor=request.server_assignor,
        owned=owned,
    )


async def _member(call: KafkaCall, member: EpochMember) -> Any:
    profile, kind = member.profile, _Group.Member.Assignment
    await call.pace(5 + len(profile.names) + len(member.assigned) + len(member.target))
    # As in Kafka, a partition counts as assigned until the member has given it up.
    held = {topic: frozenset(numbers) for topic, numbers in member.held.items()}
    return _Group.Member(
        member_id=member.member_id,
        instance_id=profile.instance_id,
        rack_id=profile.rack_id,
        member_epoch=member.epoch,
        client_id=profile.client_id,
        client_host=profile.client_host,
        subscribed_topic_names=list(filter(None, map(kafka_name, profile.names))),
        subscribed_topic_regex=profile.regex,
        assignment=described_assignment(kind, held),
        target_assignment=described_assignment(kind, member.target),
        member_type=_CLASSIC_MEMBER if member.is_classic else _CONSUMER_MEMBER,
    )
