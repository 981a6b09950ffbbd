"""Serves ShareGroupHeartbeat and ShareGroupDescribe (KIP-932)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from node.api.topics.groups import (
    AWAY_EPOCH,
    JOIN_EPOCH,
    EpochMember,
    GroupError,
    GroupHeartbeat,
    GroupRefused,
)
from node.api.topics.share_groups import ShareGroupMachine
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
    ShareGroupDescribeRequest,
    ShareGroupDescribeResponse,
    ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse,
)
from node.protocols.kafka.names import kafka_name
from node.protocols.kafka.routes import KafkaModule, KafkaRoute

_Group = ShareGroupDescribeResponse.DescribedGroup


class KafkaShareGroups(KafkaModule):
    """Translates the requests that concern the members of a share group."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(ShareGroupHeartbeatRequest, 1, 1, self._heartbeat)
        yield KafkaRoute(ShareGroupDescribeRequest, 1, 1, self._describe)

    async def _heartbeat(self, call: KafkaCall, request: Any) -> Any:
        try:
            answer, interval_ms = await self._groups.beat(
                request.group_id,
                await _heartbeat_of(call, request),
                call.context,
                machine=ShareGroupMachine,
                spelling=kafka_name,
                opener=self._api.share_groups.opener,
            )
        except FAILURES as why:
            return ShareGroupHeartbeatResponse(**error_fields(call, why))
        return heartbeat_response(ShareGroupHeartbeatResponse, answer, interval_ms)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        groups = await described_groups(
            self._api, call, request, ShareGroupMachine, _Group, _member
        )
        return ShareGroupDescribeResponse(groups=groups)


async def _heartbeat_of(call: KafkaCall, request: Any) -> GroupHeartbeat:
    if (problem := _problem(request)) is not None:
        raise GroupRefused(GroupError.INVALID_REQUEST, problem)
    return GroupHeartbeat(
        member_id=request.member_id,
        epoch=request.member_epoch,
        rack_id=request.rack_id,
        client_id=call.client_id,
        client_host=call.context.client_host(),
        names=await subscribed_names(call, request.subscribed_topic_names),
    )


def _problem(request: Any) -> str | None:
    ids = request.group_id, request.member_id, request.rack_id
    if any(text is not None and not text.strip() for text in ids):
        return "the group id, the member id or the rack is empty"
    if request.member_epoch <= AWAY_EPOCH:
        return f"a member of a share group cannot have the epoch {request.member_epoch}"
    if request.member_epoch == JOIN_EPOCH and not request.subscribed_topic_names:
        return "a join needs topics"
    return None


async def _member(call: KafkaCall, member: EpochMember) -> Any:
    profile = member.profile
    await call.pace(5 + len(profile.names) + len(member.assigned))
    return _Group.Member(
        member_id=member.member_id,
        rack_id=profile.rack_id,
        member_epoch=member.epoch,
        client_id=profile.client_id,
        client_host=f"/{profile.client_host}",  # Java prints addresses this way.
        subscribed_topic_names=list(filter(None, map(kafka_name, profile.names))),
        assignment=described_assignment(_Group.Member.Assignment, member.assigned),
    )
