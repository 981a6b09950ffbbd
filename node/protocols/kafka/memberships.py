"""Notes which group members use a connection, from the answers that they get."""

from __future__ import annotations

from typing import Any

from kafka.protocol.consumer.group import HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest

from node.api.admin.connections.calls import ClientActivity
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.messages.groups import (
    ConsumerGroupHeartbeatRequest,
    ShareGroupHeartbeatRequest,
)

_EPOCH_REQUESTS = (ConsumerGroupHeartbeatRequest, ShareGroupHeartbeatRequest)
MEMBER_REQUESTS = (JoinGroupRequest, HeartbeatRequest, LeaveGroupRequest, *_EPOCH_REQUESTS)
_STILL_A_MEMBER = (KafkaCode.NONE, KafkaCode.REBALANCE_IN_PROGRESS)


def note_membership(client: ClientActivity, request: Any, response: Any) -> None:
    """Takes one of MEMBER_REQUESTS. Heartbeats count because a member may have reconnected."""
    has_epoch = isinstance(request, _EPOCH_REQUESTS)
    is_leave = request.member_epoch < 0 if has_epoch else isinstance(request, LeaveGroupRequest)
    if is_leave or response.error_code not in _STILL_A_MEMBER:
        client.groups.pop(request.group_id, None)
    else:
        is_join = has_epoch or isinstance(request, JoinGroupRequest)
        client.joined(request.group_id, response.member_id if is_join else request.member_id)
