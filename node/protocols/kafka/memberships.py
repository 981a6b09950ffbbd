"""Notes which group members use a connection, from the answers that they get."""

from __future__ import annotations

from typing import Any

from kafka.protocol.consumer.group import HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest

from node.api.admin.connections.calls import ClientActivity
from node.protocols.kafka.errors import KafkaCode

MEMBER_REQUESTS = (JoinGroupRequest, HeartbeatRequest, LeaveGroupRequest)
_STILL_A_MEMBER = (KafkaCode.NONE, KafkaCode.REBALANCE_IN_PROGRESS)


def note_membership(client: ClientActivity, request: Any, response: Any) -> None:
    """Takes one of MEMBER_REQUESTS. Heartbeats count because a member may have reconnected."""
    if isinstance(request, LeaveGroupRequest) or response.error_code not in _STILL_A_MEMBER:
        client.groups.pop(request.group_id, None)
    else:
        is_join = isinstance(request, JoinGroupRequest)
        client.joined(request.group_id, response.member_id if is_join else request.member_id)
